//! The git URLs that the members of a shared memory propose to each other.
//!
//! Each is a pattern `remote/ID` in the memory's settings space. Any member can write one, so an
//! offer is only ever shown. The user decides whether to add it.

use consilience::{Observation, Store};

use super::location::Location;
use crate::error::Result;
use crate::graph::pattern::text;

const PREFIX: &str = "remote/";
/// The most offers that are shown. A hostile member can write any number.
const OFFERS_MAX: usize = 8;

pub fn read(store: &Store) -> Result<Vec<Location>> {
    let Some(space) = store.cluster().existing_settings()? else {
        return Ok(Vec::new());
    };

    let mut offers = Vec::new();
    let ids = space.readable().inspect().ids()?;
    for id in ids
        .iter()
        .filter(|id| id.as_str().starts_with(PREFIX))
        .take(OFFERS_MAX)
    {
        let pattern = space.find(id)?;
        offers.extend(pattern.and_then(|pattern| Location::from_others(text(&pattern)).ok()));
    }
    Ok(offers)
}

/// Has no effect for a location that others would not accept.
pub fn publish(store: &Store, location: &Location) -> Result<()> {
    if let Some(location) = location.for_others() {
        let offer = Observation::new(id(&location)).text(location.to_string());
        store.cluster().settings()?.observe(offer)?;
    }
    Ok(())
}

pub fn withdraw(store: &Store, location: &Location) -> Result<()> {
    store.cluster().settings()?.remove(id(location))?;
    Ok(())
}

fn id(location: &Location) -> String {
    format!("{PREFIX}{}", location.id())
}
