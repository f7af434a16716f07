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
//! `docs/design/facts.md` has the rules and their reasons.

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
