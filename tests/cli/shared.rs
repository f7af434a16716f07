//! Memories that several people share: their membership, and the commands and MCP tools that read
//! and write them beside a personal memory.

mod backups;
mod commands;
mod edits;
mod membership;
pub mod team;
mod tools;
