//! The model: which spaces a store may send, after the user's commands so far.

use std::collections::BTreeSet;

use super::receiver::{MEMORIES, SETTINGS};

pub const SPACES: [&str; 5] = ["diary", "drafts", "notes", "plans", "team"];

pub type Spaces = BTreeSet<&'static str>;

#[derive(Debug, Default)]
pub struct Limits {
    /// The choice of `join`, which applies while no other list has been named.
    pub chosen: Option<Spaces>,
    named: Option<Spaces>,
    /// Whether `named` is from a configuration file.
    is_configured: bool,
    pub added: Spaces,
    pub paused: Spaces,
}

impl Limits {
    /// Returns all that the store must send, which is also all that it may send.
    pub fn sent(&self) -> Spaces {
        let listed = match self.named.as_ref().or(self.chosen.as_ref()) {
            Some(list) => list | &self.added,
            None => SPACES.into_iter().chain([SETTINGS, MEMORIES]).collect(),
        };
        &listed - &self.paused
    }

    /// Follows a command or a `Config` that may name spaces. Omitting them lifts nothing.
    pub fn name(&mut self, spaces: Option<Spaces>) {
        if spaces.is_some() {
            self.named = spaces;
            self.is_configured = false;
        }
    }

    /// Follows a start with `ConnectionSettings`, which lift only a list that they have set.
    pub fn configure(&mut self, spaces: Option<Spaces>) {
        if spaces.is_some() || self.is_configured {
            self.is_configured = spaces.is_some();
            self.named = spaces;
        }
    }

    pub fn choose(&mut self, spaces: Spaces) {
        self.chosen = Some(spaces);
        self.return_to_choice();
    }

    /// Follows a join to another cluster, which makes a list from a command the store's choice.
    pub fn enter_cluster(&mut self) {
        if self.named.is_some() && !self.is_configured {
            self.chosen.clone_from(&self.named);
        }
    }

    pub fn return_to_choice(&mut self) {
        self.named = None;
        self.is_configured = false;
    }

    pub fn add(&mut self, space: &'static str) {
        self.paused.remove(space);
        self.added.insert(space);
    }

    pub fn pause(&mut self, space: &'static str) {
        self.added.remove(space);
        self.paused.insert(space);
    }

    /// Returns the limits of a new store that has loaded a backup of this one.
    pub fn restored(&self) -> Self {
        Self {
            paused: &Spaces::from(SPACES) - &self.sent(),
            ..Self::default()
        }
    }
}
