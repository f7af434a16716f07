//! Keeps an erased line from returning at the start of the lines that it governs.
//!
//! Those lines are withheld, because they could mean the opposite without it. A line that was only
//! deleted still governs: people delete a bare "Never:" because it says nothing on its own.

use std::collections::BTreeSet;

use super::claims::{Claims, EntityClaim, Line, Position};
use super::sources::Sources;
use super::verdict::Verdict;
use crate::error::Result;
use crate::graph::ids::observation_id;
use crate::graph::pattern::text;

/// The erased lines of an import that govern others.
#[derive(Default)]
pub struct ErasedLeadIns {
    pub texts: BTreeSet<String>,
    /// The lines that they govern.
    pub withheld: BTreeSet<Position>,
}

impl ErasedLeadIns {
    pub fn find(claims: &Claims, sources: &Sources) -> Result<Self> {
        let mut found = Self::default();
        for file in &claims.parsed.files {
            let entities = claims.entities_of(file);
            let lines = entities.iter().flat_map(EntityClaim::lines);
            let governed: Vec<Line> = lines.filter(|line| line.text != line.item()).collect();
            if governed.is_empty() {
                continue;
            }

            let tags = sources.tags(file.path.as_deref());
            for entity in entities {
                for block in entity.lines().map(Line::item).chain(entity.introductions()) {
                    let scopes = entity.scopes(tags).chain([entity.name.as_str()]);
                    let is_recorded =
                        Verdict::recorded(claims, scopes, block)? == Some(Verdict::Erased);
                    if !is_recorded && !(claims.has_vanished)(&entity.name, block) {
                        continue;
                    }
                    let quoting = quoting(claims, &governed, block);
                    if !quoting.is_empty()
                        && (is_recorded || !has_trace(claims, &entity.name, block)?)
                    {
                        found.texts.insert(block.into());
                        found.withheld.extend(quoting);
                    }
                }
            }
        }
        Ok(found)
    }
}

/// Returns the lines that have `block` in their lead-in.
fn quoting(claims: &Claims, lines: &[Line], block: &str) -> Vec<Position> {
    let Some(lead_ins) = claims
        .parsed
        .quotations
        .get(&blake3::hash(block.as_bytes()))
    else {
        return Vec::new();
    };
    let quoting = lines.iter().filter(|line| {
        lead_ins
            .iter()
            .any(|lead_in| line.text.starts_with(lead_in))
    });
    quoting.map(|line| line.position).collect()
}

/// Returns whether a fact has left a tombstone, which an erasure by an earlier version does not.
fn has_trace(claims: &Claims, entity: &str, block: &str) -> Result<bool> {
    let tombstone = claims.resolver.tombstone(&observation_id(entity, block))?;
    Ok(tombstone.is_some() || claims.trash.iter().any(|it| text(&it.pattern) == block))
}
