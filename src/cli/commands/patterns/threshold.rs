//! `beliefs --show-threshold` and `beliefs --set-threshold`.

use consilience::Beliefs;
use serde_json::json;

use crate::failure::Result;
use crate::options::Cli;
use crate::stores::source::{open_or_create, space_to_read, space_to_write};
use crate::ui::terminal::say;

/// Parses a threshold, so that an invalid one is refused before a store or space is created.
pub fn parse(text: &str) -> Result<f64, String> {
    let cosine: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if Beliefs::THRESHOLD_RANGE.contains(&cosine) {
        return Ok(cosine);
    }
    let (min, max) = Beliefs::THRESHOLD_RANGE.into_inner();
    Err(format!("not between {min} and {max}"))
}

pub fn show(cli: &Cli) -> Result<()> {
    let threshold = space_to_read(cli)?.inspect().belief_threshold()?;
    cli.line(&json!({ "threshold": threshold }), threshold)
}

pub fn set(threshold: f64, cli: &Cli) -> Result<()> {
    if cli.is_default_store {
        say!("using the store {}", cli.store()?.display());
    }
    let space = space_to_write(cli, &open_or_create(cli)?)?;
    let previous = space.inspect().belief_threshold()?;
    space.inspect().set_belief_threshold(threshold)?;

    cli.line(
        &json!({ "threshold": threshold, "previous": previous }),
        format!("the belief threshold is now {threshold} (was {previous})"),
    )
}
