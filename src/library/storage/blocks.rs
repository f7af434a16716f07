//! Stores the episodes of patterns so that the cost of an operation follows what it names.
//!
//! A small pattern is one row of the index. A large one has a **head** in that row, with everything
//! but the older episodes. These rows hold and index the `(episode, dot)` **pairs**:
//!
//! | rows | one set for each | content |
//! |---|---|---|
//! | blocks | large pattern | the pairs in order of arrival. The head has the open block |
//! | sample | large pattern | the highest episodes of the sealed blocks |
//! | table | space | for the digest of each episode, the patterns that cite it and their blocks |
//! | shared counts | space | for each set of patterns, how many episodes exactly these cite |
//!
//! The table also lists the small patterns that an engine has written and that have an embedding,
//! because those form beliefs with large ones. Listing every pattern would slow down bulk loads.
//! The marker of a deletion is an episode of a sentinel, which the table of the tombstones lists.
//!
//! The blocks hold the data, and the other rows follow from the blocks. `edit.rs` applies every
//! change to all of them. `derive.rs` computes the others anew, after a crash and for `verify`.
//!
//! To the CRDT, a missing pair is a removal, so a pattern must never be read with fewer pairs than
//! it has. The head has a checksum of all pairs, and each row of the table records its range. A
//! wrong checksum or a gap between two ranges is damage, for which the index is rebuilt from the
//! log. `recovery.rs` handles the rows that a crash has left half written.

mod block;
mod counts;
mod derive;
mod edit;
mod groups;
mod head;
mod lookups;
mod read;
mod recovery;
mod rows;
mod sample;
mod table;
mod write;

pub(super) use self::block::{Pair, checksum};
pub(super) use self::derive::corrections;
pub(super) use self::groups::count_episodes;
pub use self::head::Head;
pub(super) use self::head::Row;
pub(super) use self::lookups::{LOOKUPS_PER_BATCH, Question, answered, find_cited, lookups};
pub use self::read::Detail;
pub(super) use self::read::add_pairs;
pub(super) use self::recovery::{Interrupted, correct_space, lay_out, repair_torn_rows};
pub(super) use self::rows::{PatternRows, Rows};
pub(super) use self::table::{Table, has_table, owner_of};
pub(super) use self::write::Context;
