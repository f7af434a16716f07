//! Keeps an erased line from returning at the start of the lines that it governs.
//!
//! Those lines are withheld, because they could mean the opposite without it. A line that was only
//! deleted still governs: people delete a bare "Never:" because it says nothing on its own.

use std::collections::BTreeSet;

use super::claims::{Claims, EntityClaim, Line, Position};
use super::sources::Sources;
use crate::error::Result;
use crate::facts::resolve::Resolver;
use crate::graph::ids::observation_id;
use crate::graph::import_episodes::lead_in_id;
use crate::graph::pattern::text;

/// Returns whether the caller has seen the fact with this entity and text disappear.
pub type HasVanished<'a> = &'a dyn Fn(&str, &str) -> bool;

/// The erased lines of an import that govern others.
#[derive(Default)]
pub struct ErasedLeadIns {
    pub texts: BTreeSet<String>,
    /// The lines that they govern.
    pub withheld: BTreeSet<Position>,
}

impl ErasedLeadIns {
    pub fn find(
        resolver: &Resolver,
        claims: &Claims,
        sources: &Sources,
        has_vanished: HasVanished,
    ) -> Result<Self> {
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
                    let is_recorded = is_recorded(resolver, entity, tags, block)?;
                    if !is_recorded && !has_vanished(&entity.name, block) {
                        continue;
                    }
                    let quoting = quoting(claims, &governed, block);
                    if !quoting.is_empty()
                        && (is_recorded || !has_trace(resolver, &entity.name, block)?)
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

/// Returns whether an erasure has retired `block` under this entity or in one of its scopes.
fn is_recorded(
    resolver: &Resolver,
    entity: &EntityClaim,
    tags: &[String],
    block: &str,
) -> Result<bool> {
    for scope in entity.scopes(tags).chain([entity.name.as_str()]) {
        if resolver.is_retired(&lead_in_id(scope, block))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a fact has left a tombstone, which an erasure by an earlier version does not.
fn has_trace(resolver: &Resolver, entity: &str, block: &str) -> Result<bool> {
    if resolver
        .tombstone(&observation_id(entity, block))?
        .is_some()
    {
        return Ok(true);
    }
    let trash = resolver.space().trash().list()?;
    Ok(trash
        .iter()
        .any(|deletion| text(&deletion.pattern) == block))
}
