//! Measures how much a file has in common with an earlier import.

use std::collections::BTreeSet;

use itertools::Itertools;

use super::claims::{Claims, EntityClaim};
use super::verdict::Verdict;
use crate::error::Result;
use crate::facts::import::parse::SourceFile;
use crate::graph::import_episodes::{is_edited, was_imported_as};
use crate::graph::pattern::text;

#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Overlap {
    Nothing,
    Some,
    Most,
    All,
}

impl Overlap {
    pub fn of(common: usize, total: usize) -> Self {
        match common {
            0 => Self::Nothing,
            _ if common == total => Self::All,
            _ if 2 * common > total => Self::Most,
            _ => Self::Some,
        }
    }

    /// Counts the lines of `file` that were imported under `tags`, and are live or have `removals`.
    pub fn of_lines(
        claims: &Claims,
        file: &SourceFile,
        tags: &[String],
        removals: &[Verdict],
    ) -> Result<Self> {
        let facts = claims.citing(tags);
        let texts: BTreeSet<_> = facts.iter().map(|fact| text(fact)).collect();
        let edited = facts.iter().filter(|fact| is_edited(fact)).collect_vec();
        let is_known = |text| -> Result<bool> {
            let removal = Verdict::recorded(claims, tags.iter().map(String::as_str), text)?;
            let mut is_edited = false;
            for fact in edited.iter().filter(|_| !texts.contains(text)) {
                is_edited |=
                    was_imported_as(fact, text) || claims.resolver.has_replaced(fact, text)?;
            }
            let removal = removal.or(is_edited.then_some(Verdict::Deleted));
            Ok(texts.contains(text) || removal.is_some_and(|it| removals.contains(&it)))
        };

        let entities = claims.entities_of(file);
        let (mut known, mut total) = (0, 0);
        for line in entities.iter().flat_map(EntityClaim::lines) {
            known += usize::from(line.texts().map(is_known).fold_ok(false, bool::max)?);
            total += 1;
        }
        // These lines may be stored as facts too.
        let secrets = &claims.parsed.secrets[file.secrets.clone()];
        let introductions = entities.iter().flat_map(EntityClaim::introductions);
        for text in introductions.chain(secrets.iter().map(|secret| &*secret.text)) {
            if known == 0 && is_known(text)? {
                return Ok(Self::Some);
            }
        }
        Ok(Self::of(known, total))
    }
}
