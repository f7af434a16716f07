//! `consilience share`: creates a shared memory, prints its tickets, removes members and binds
//! directories.

use std::path::{Path, PathBuf};

use consilience_memory::home::{Home, Invitation};
use consilience_memory::sharing::{Member, SharedMemory, check_member_name, check_name};
use consilience_memory::support::system::expand_home;
use consilience_memory::support::text::quoted;
use itertools::Itertools;
use serde_json::json;

use super::machines;
use crate::failure::{Code, Result, ensure, require};
use crate::node::{home, remotes, ticket};
use crate::options::Cli;
use crate::stores::source::open_or_create;
use crate::ui::output::printable;
use crate::ui::terminal::{confirm, say};

#[derive(clap::Args)]
pub struct Share {
    /// The name of the shared memory
    name: String,
    /// Your name, as the other members see it [default: your login name]
    #[arg(long = "as", value_name = "PERSON", conflicts_with = "action")]
    member: Option<String>,
    /// Remove this member, with all their machines, and replace the key. Prints a new ticket, which
    /// each remaining member must join with
    #[arg(long, value_name = "PERSON", group = "action")]
    remove: Option<String>,
    /// Make this memory the default for assistants and `remember` in this directory and below, on
    /// this machine
    ///
    /// This applies only to new facts about the project, or about an entity that the memory has. It
    /// does not apply to imports or HTTP clients, or while an assistant reports that it works in a
    /// directory that is not bound to this memory.
    #[arg(long, value_name = "DIR", group = "action")]
    bind: Option<PathBuf>,
    /// Undo --bind
    #[arg(long, value_name = "DIR", group = "action")]
    unbind: Option<PathBuf>,
    /// An address at which other machines can reach this memory's node [default: the addresses of
    /// its network interfaces]
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["bind", "unbind"])]
    address: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub fn share(options: &Share, cli: &Cli) -> Result<()> {
    let name = &options.name;
    if let Some(directory) = &options.bind {
        return bind(name, &expand_home(directory.clone()), cli);
    }
    if let Some(directory) = &options.unbind {
        return unbind(name, &expand_home(directory.clone()), cli);
    }
    if let Some(person) = &options.remove {
        return remove(person, options, cli);
    }

    // Validate first, so that invalid input does not create a store.
    let member = options.member.as_deref();
    member.map_or(Ok(()), check_member_name)?;
    if !cli.store()?.exists() {
        check_name(name)?;
    }

    let home = home::of(&open_or_create(cli)?, cli)?;
    let confirm = |names: Vec<_>| machines::confirm(&names, options.yes);
    let invitation = home.share(name, member, &options.address, confirm)?;
    if invitation.is_new {
        say!("created the shared memory \"{name}\", which is empty");
    }
    print_ticket(&home, &invitation, &options.address, cli)?;
    say!("to join, each colleague runs `consilience join TICKET` on one of their machines");
    machines::explain_if_not_served(&invitation.memory, &home, cli);
    Ok(())
}

/// Runs `--memory NAME invite`.
pub fn invite(name: &str, addresses: &[String], rotate: bool, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let invitation = home.invite_shared(name, addresses, rotate)?;
    print_ticket(&home, &invitation, addresses, cli)?;
    if rotate {
        explain_rotation(&home, &invitation.memory)?;
        let personal = cli.hint_for_store("invite --rotate");
        say!("to lock out a machine of your own, run `{personal}` first, and then repeat this");
    }
    machines::explain_if_not_served(&invitation.memory, &home, cli);
    Ok(())
}

fn print_ticket(
    home: &Home,
    invitation: &Invitation,
    addresses: &[String],
    cli: &Cli,
) -> Result<()> {
    let Invitation { memory, ticket, .. } = invitation;
    remotes::explain_ticket(ticket, &home.remotes(), Some(memory))?;
    let excluded = memory.excluded()?;
    let row = json!({
        "ticket": ticket.as_str(),
        "memory": memory.name(),
        "removed": excluded,
    });
    cli.line(&row, ticket)?;

    say!(
        "the ticket lets anyone read and change \"{}\", and nothing else: treat it like a \
         password",
        memory.name()
    );
    if !excluded.is_empty() {
        let names = excluded.iter().join(", ");
        say!("removed: {names}. Keep the ticket from them, unless you want them back");
    }
    if addresses.is_empty() && home.remotes().of_memory(memory.id())?.is_empty() {
        ticket::warn_about_reach(memory.store(), memory.directory())?;
        let add = cli.hint_for_memory(memory.name(), "remote add URL");
        say!("to sync through a git repository, run `{add}`, and then print a new ticket");
    }
    Ok(())
}

fn remove(person: &str, options: &Share, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let memory = home.memories().open(&options.name)?;
    let name = memory.name();
    // The member may have joined through a remote.
    home.sync_remotes(None)?;
    let membership = memory.membership()?;
    let member = membership.find(person).map_err(|error| {
        let rotate = cli.hint_for_memory(name, "invite --rotate");
        format!("{error}. To lock out someone who is not listed, run `{rotate}`")
    })?;
    let leave = cli.hint_for_memory(name, "leave");
    let why = format!("you cannot remove yourself: run `{leave}`");
    require(!member.is_user, Code::Usage, why)?;

    say!(
        "removing {} ({}) replaces the key of \"{name}\". Until they join with the new ticket, \
         the other members do not sync with you, and can still sync with {0}",
        member.name,
        member.machines.join(", ")
    );
    ensure(
        options.yes || confirm("Remove this member?")?,
        "nothing was changed",
    )?;

    let invitation = home.remove_member(memory.id(), member, &options.address)?;
    print_ticket(&home, &invitation, &options.address, cli)?;
    explain_rotation(&home, &invitation.memory)?;
    for remote in home.remotes().of_memory(memory.id())? {
        let kind = remote.location.folder().map_or("git access", |_| "access");
        say!(
            "also revoke {}'s {kind} to {}. Until then, they can delete its files, and read \
             those under the old key",
            member.name,
            remote.location
        );
    }
    machines::explain_if_not_served(&invitation.memory, &home, cli);
    Ok(())
}

fn bind(name: &str, directory: &Path, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let memory = home.memories().open(name)?;
    let name = memory.name();
    let path = home.memories().bind(directory, &memory)?;

    let shown = path.display().to_string();
    let line = format!(
        "in {shown} and below, new facts now go to \"{name}\" by default if they are about a bound \
         directory, its repository, or something that \"{name}\" already has"
    );
    let row = json!({ "memory": name, "directory": shown });
    cli.line(&row, printable(&line))?;

    let undo = format!("share {name} --unbind {}", quoted(&shown));
    let undo = cli.hint_for_store(&undo);
    say!("all its members can read them. To undo this, run `{undo}`");
    Ok(())
}

fn unbind(name: &str, directory: &Path, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let memory = home.memories().open(name)?;
    let why = format!("{} is not bound to \"{name}\"", directory.display());
    ensure(home.memories().unbind(directory, &memory)?, why)
}

/// Prints the steps that complete a rotation of the key.
fn explain_rotation(home: &Home, memory: &SharedMemory) -> Result<()> {
    let membership = memory.membership()?;
    let excluded = memory.excluded()?;
    let members = membership.list().iter();
    let remaining = members.filter(|member| !member.is_user && !member.is_removed);
    // Such a member has either been invited again, or the record of the removal has not synced yet.
    let describe = |member: &Member| match &member.name {
        name if excluded.contains(name) => format!("{name} only if invited back after a removal"),
        name => name.clone(),
    };
    let names = remaining.map(describe).join(", ");
    let names = if names.is_empty() {
        "none is known"
    } else {
        &names
    };

    let check = if home.remotes().of_memory(memory.id())?.is_empty() {
        "Check with `consilience status` that each of them is in sync again"
    } else {
        "Each member checks with `consilience sync`, which fails while they have the old key"
    };
    say!(
        "next:\n  \
         1. Send the ticket to the remaining members ({names}), but not through this memory.\n  \
         2. Each of them runs `consilience join TICKET` on one machine.\n  \
         3. Every other machine, also one of yours, gets the key when it next syncs with its \
         owner's machines. Until then, what is written there still reaches the old key.\n  \
         4. {check}.\n\
         Whoever had the old key keeps what they have already received"
    );
    Ok(())
}
