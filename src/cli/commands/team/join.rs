//! Attaches a shared memory with a ticket, for `join` and `setup --join`.

use std::sync::Arc;

use consilience::{Store, Ticket};
use consilience_memory::remotes::{Location, Remotes};
use consilience_memory::sharing::{SharedMemories, SharedMemory, check_member_name};
use itertools::Itertools;
use serde_json::json;

use super::{machines, node};
use crate::failure::{Code, Result};
use crate::node::remotes;
use crate::options::Cli;
use crate::stores::source::{open, open_or_create};
use crate::ui::terminal::say;

/// Describes the user's other machines, which get the key too. Does not create the store.
pub fn describe_machines(cli: &Cli) -> Result<Option<String>> {
    match open(cli) {
        Ok(store) => machines::describe(&store, cli.store()?),
        Err(failure) if failure.code == Code::NoStore => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Lists the user's machines, asks for confirmation, and attaches the memory.
pub fn confirm_and_join(ticket: &Ticket, member: Option<&str>, yes: bool, cli: &Cli) -> Result<()> {
    // Validate first, so that invalid input does not create a store.
    member.map_or(Ok(()), check_member_name)?;
    remotes::confirm_ticket(ticket, yes, cli)?;
    let personal = open_or_create(cli)?;
    machines::confirm(&personal, cli.store()?, yes)?;
    join(&personal, ticket, member, cli)
}

/// Attaches the memory, or merges a new key into it, and syncs with its remotes and with the
/// node that created the ticket. The memory stays attached if none of them is reachable.
///
/// The caller must have shown [`describe_machines`], and called [`remotes::confirm_ticket`].
pub fn join(personal: &Store, ticket: &Ticket, member: Option<&str>, cli: &Cli) -> Result<()> {
    let memories = Arc::new(SharedMemories::new(personal, cli.store()?));
    let memory = memories.attach(ticket, member)?;
    let remotes = Remotes::new(memories.clone());
    if let Some(location) = Location::of_ticket(ticket)? {
        remotes.accept(memory.id(), &location)?;
    }
    let memory = node::connect(&memories, personal, memory.id())?;

    // The personal memory syncs too, because it carries the key to the user's other machines.
    let mut reports = remotes::sync(&remotes, None)?;
    reports.retain(|report| report.link.remote().memory == memory.id());
    let is_synced = reports.iter().any(|report| report.result.is_ok());

    let joined = memory.dial(ticket);
    let row = json!({
        "memory": memory.name(),
        "remote": ticket.remote(),
        "peer_id": joined.as_ref().ok().map(|joined| &joined.peer),
        "address": joined.as_ref().ok().map(|joined| &joined.address),
    });
    let fields = match joined {
        Ok(_) => "memory peer_id=connected_to address=at",
        Err(_) => "memory",
    };
    cli.block(fields, &row)?;
    explain_keys(&memory, ticket, cli)?;

    let direct = joined.and_then(|_| memory.wait_for_first_sync());
    match if is_synced { Ok(()) } else { direct } {
        Ok(()) => {
            let membership = memory.membership()?;
            let members = membership.list().iter().filter(|member| !member.is_removed);
            say!("members: {}", members.map(|member| &member.name).join(", "));
        }
        Err(_) if !reports.is_empty() => {
            let sync = cli.hint_for_store("sync");
            say!("the memory is attached, but not synced yet. To try again, run `{sync}`");
        }
        Err(error) => say!(
            "the memory is attached, but not synced yet: {error}\nIt syncs as soon as a member \
             with the same key is reachable. If the key has been replaced, ask for a new ticket"
        ),
    }
    say!("nothing was uploaded from your personal memory to its members");
    node::explain_if_not_served(&memory, personal, cli);
    Ok(())
}

/// Prints the removed members, and advice if the ticket is missing a rotation that this node knows.
fn explain_keys(memory: &SharedMemory, ticket: &Ticket, cli: &Cli) -> Result<()> {
    let excluded = memory.excluded()?;
    if !excluded.is_empty() {
        let names = excluded.iter().join(", ");
        say!("removed members: {names}. Do not send them a ticket");
    }

    let key = memory.key()?;
    if ticket
        .shared_key()
        .is_some_and(|given| !given.includes(&key))
    {
        let share = cli.hint_for_store(&format!("share {}", memory.name()));
        say!(
            "the ticket is older than your key, or two members replaced the key at the same time. \
             Nothing was undone. To sync with its sender, send them the ticket from `{share}`, \
             unless they have been removed"
        );
    }
    Ok(())
}
