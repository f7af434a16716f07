//! Keeps an erased line from returning at the start of the lines that it governs.
//!
//! Those lines are withheld, because they could mean the opposite without it. A line that was only
//! deleted still governs: people delete a bare "Never:" because it says nothing on its own.

use std::collections::BTreeSet;

use super::claims::{Claims, EntityClaim, Line, Position};
use super::sources::Sources;
use super::verdict::Verdict;
use crate::error::Result;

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
                    let quotations = &claims.parsed.quotations;
                    if let Some(lead_ins) = quotations.get(&blake3::hash(block.as_bytes()))
                        && Verdict::is_erased_lead_in(claims, tags, entity, block)?
                    {
                        for line in &governed {
                            if lead_ins.iter().any(|start| line.text.starts_with(start)) {
                                found.texts.insert(block.into());
                                found.withheld.insert(line.position);
                            }
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}
