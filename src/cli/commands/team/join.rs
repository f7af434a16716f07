//! Attaches a shared memory with a ticket, for `join` and `setup --join`.

use consilience::Ticket;
use consilience_memory::home::{Home, JoinedMemory};
use consilience_memory::remotes::{Link, Obstacle};
use consilience_memory::sharing::check_member_name;
use itertools::Itertools;
use serde_json::json;

use super::machines;
use crate::failure::Result;
use crate::node::{home, remotes};
use crate::options::Cli;
use crate::stores::source::open_or_create;
use crate::ui::terminal::say;

/// Lists the user's machines, asks for confirmation, and attaches the memory.
pub fn confirm_and_join(ticket: &Ticket, member: Option<&str>, yes: bool, cli: &Cli) -> Result<()> {
    // Validate first, so that invalid input does not create a store.
    member.map_or(Ok(()), check_member_name)?;
    remotes::confirm_ticket(ticket, yes, cli)?;
    let home = home::of(&open_or_create(cli)?, cli)?;
    let joined = home.join_shared(ticket, member, |names| machines::confirm(&names, yes))?;
    print_joined(&home, ticket, &joined, cli)
}

pub fn print_joined(home: &Home, ticket: &Ticket, joined: &JoinedMemory, cli: &Cli) -> Result<()> {
    let (memory, issuer) = (&joined.memory, joined.issuer.as_ref());
    let row = json!({
        "memory": memory.name(),
        "remote": ticket.remote(),
        "peer_id": issuer.map(|issuer| &issuer.peer),
        "address": issuer.map(|issuer| &issuer.address),
    });
    let fields = issuer.map_or("memory", |_| "memory peer_id=connected_to address=at");
    cli.block(fields, &row)?;
    explain_keys(joined, cli)?;

    let has_other_key = |link: &Link| {
        link.memory_id() == memory.id() && link.state().obstacle == Some(Obstacle::Key)
    };
    match &joined.first_sync {
        Ok(()) => {
            let membership = memory.membership()?;
            let members = membership.list().iter().filter(|member| !member.is_removed);
            say!("members: {}", members.map(|member| &member.name).join(", "));
        }
        Err(_) if home.remotes().links()?.iter().any(has_other_key) => {
            say!("the memory is attached, but its key has been replaced: ask for a new ticket");
        }
        Err(_) if !home.remotes().of_memory(memory.id())?.is_empty() => {
            let sync = cli.hint_for_store("sync");
            say!("the memory is attached, but not synced yet. To try again, run `{sync}`");
        }
        Err(error) => say!(
            "the memory is attached, but not synced yet: {error}\nIt syncs as soon as a member \
             with the same key is reachable. If the key has been replaced, ask for a new ticket"
        ),
    }
    say!("nothing was uploaded from your personal memory to its members");
    machines::explain_if_not_served(memory, home, cli);
    Ok(())
}

/// Prints the removed members, and advice if the ticket is missing a rotation that this node knows.
fn explain_keys(joined: &JoinedMemory, cli: &Cli) -> Result<()> {
    let excluded = joined.memory.excluded()?;
    if !excluded.is_empty() {
        let names = excluded.iter().join(", ");
        say!("removed members: {names}. Do not send them a ticket");
    }

    if joined.is_ticket_behind {
        let share = cli.hint_for_store(&format!("share {}", joined.memory.name()));
        say!(
            "the ticket is older than your key, or two members replaced the key at the same time. \
             Nothing was undone. To sync with its sender, send them the ticket from `{share}`, \
             unless they have been removed"
        );
    }
    Ok(())
}
