//! The write path of an assistant's memory. Each entity, fact and relation is a pattern:
//!
//! | | id | label | text |
//! |---|---|---|---|
//! | entity | `entity-` and a hash of its name | the name | the type |
//! | fact | `observation-` and a hash of name and first text | the entity name | the fact |
//! | relation | `relation-` and a hash of all three parts | the source | JSON `[type, target]` |
//!
//! **A fact is its entity and its current text, and its id is never used for another fact.** A pin
//! and an entry of the trash name an id, so neither can reach a later fact.
//!
//! Every change is an [`Edit`](edit::Edit). [`apply`] validates it, asks [`resolve`] what the space
//! knows about the text, and plans the writes. [`commit`] carries them out, and is the only code
//! that writes facts or pins. The other files turn the requests of users and assistants into edits.
//! `docs/design/facts.md` gives the reasons for the design.
//!
//! Each space has a grow-only set of **retired ids**. Every edit follows these rules:
//!
//! 1. **Duplicates are one fact.** Concurrent edits can give several patterns the same entity and
//!    text. Readers merge them, and a correction, pin or deletion applies to all.
//! 2. **Removing a text retires its id.** This covers deleting, erasing and correcting, but not an
//!    import's retraction. A corrected fact keeps its id, so the correction retires a hash of that
//!    id instead. An import never creates a fact whose first id is retired.
//! 3. **Stating a deleted text creates a new fact.** Its id also hashes a counter, which skips used
//!    ids. Restating what a live fact said before a correction is refused: a correction retires a
//!    hash of the fact's id and the old [stem](crate::graph::stem). It also deletes the entity's
//!    other facts with that stem.
//! 4. **An import takes back what it added before it heard of a deletion.** Ids stay retired, so
//!    machines cannot keep undoing each other's changes.
//! 5. **A correction writes the whole fact,** including its entity and sources.
//! 6. **A pattern without its text is not a fact,** and does not hide the fact in the trash.
//! 7. **A successor inherits the projects and the pin.** This applies when a fact is corrected to
//!    an existing text, or moved. Only a person's command carries a pin to a shared fact or another
//!    memory.
//! 8. **An erasure covers the fact, whatever its ids:** live and deleted copies, leftover
//!    tombstones, and the user's pins.

pub mod apply;
mod commit;
pub mod copy;
pub mod edit;
pub mod import;
mod lookup;
mod memory;
mod pin;
mod project;
pub mod remember;
pub mod requests;
pub mod resolve;
pub mod restore;
pub mod select;
mod session;
mod validate;

pub use self::commit::{erase_other_patterns, restore_pins};
pub use self::lookup::{belongs_to, entity_pattern_ids, mentions, missing_relations};
pub use self::memory::Memory;
pub use self::validate::{check_entity, check_relation, check_text};
