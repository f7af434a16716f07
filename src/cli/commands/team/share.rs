//! `consilience share`: creates a shared memory, prints its tickets, removes members and binds
//! directories.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::Store;
use consilience_memory::remotes::Remotes;
use consilience_memory::router::create_ticket;
use consilience_memory::sharing::{
    Member, SharedMemories, SharedMemory, check_member_name, check_name,
};
use consilience_memory::support::system::expand_home;
use consilience_memory::support::text::quoted;
use itertools::Itertools;
use serde_json::json;

use super::{machines, node};
use crate::failure::{Code, Result, ensure, require};
use crate::node::{remotes, ticket};
use crate::options::Cli;
use crate::stores::source::{open, open_or_create};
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

/// A personal store and its shared memories.
struct Sharing<'a> {
    personal: Store,
    memories: Arc<SharedMemories>,
    remotes: Remotes,
    cli: &'a Cli,
}

pub fn share(options: &Share, cli: &Cli) -> Result<()> {
    let name = &options.name;
    if let Some(directory) = &options.bind {
        return Sharing::new(open(cli)?, cli)?.bind(name, &expand_home(directory.clone()));
    }
    if let Some(directory) = &options.unbind {
        return Sharing::new(open(cli)?, cli)?.unbind(name, &expand_home(directory.clone()));
    }
    if let Some(person) = &options.remove {
        return Sharing::new(open(cli)?, cli)?.remove(person, options);
    }

    // Validate first, so that invalid input does not create a store.
    let member = options.member.as_deref();
    member.map_or(Ok(()), check_member_name)?;
    if !cli.store()?.exists() {
        check_name(name)?;
    }

    let sharing = Sharing::new(open_or_create(cli)?, cli)?;
    let memories = &sharing.memories;
    let memory = if memories.find(name)?.is_some_and(|found| found.is_attached) {
        let memory = memories.open(name)?;
        member.map_or(Ok(()), |member| memories.rename_user(&memory, member))?;
        memory
    } else {
        check_name(name)?;
        machines::confirm(&sharing.personal, cli.store()?, options.yes)?;
        let memory = memories.create(name, member)?;
        say!("created the shared memory \"{name}\", which is empty");
        memory
    };

    let memory = node::connect(memories, &sharing.personal, memory.id())?;
    sharing.print_ticket(&memory, &options.address)?;
    say!("to join, each colleague runs `consilience join TICKET` on one of their machines");
    node::explain_if_not_served(&memory, &sharing.personal, cli);
    Ok(())
}

/// Runs `--memory NAME invite`.
pub fn invite(name: &str, addresses: &[String], rotate: bool, cli: &Cli) -> Result<()> {
    let sharing = Sharing::new(open(cli)?, cli)?;
    let memory = sharing.memories.open(name)?;
    let memory = node::connect(&sharing.memories, &sharing.personal, memory.id())?;
    if rotate {
        // Validate the addresses before rotating the key.
        create_ticket(memory.store(), memory.directory(), addresses)?;
        remotes::sync(&sharing.remotes, None)?;
        sharing.memories.rotate_key(&memory)?;
    }

    sharing.print_ticket(&memory, addresses)?;
    if rotate {
        explain_rotation(&memory)?;
        let personal = cli.hint_for_store("invite --rotate");
        say!("to lock out a machine of your own, run `{personal}` first, and then repeat this");
    }
    node::explain_if_not_served(&memory, &sharing.personal, cli);
    Ok(())
}

impl<'a> Sharing<'a> {
    fn new(personal: Store, cli: &'a Cli) -> Result<Self> {
        let memories = Arc::new(SharedMemories::new(&personal, cli.store()?));
        Ok(Self {
            remotes: Remotes::new(memories.clone()),
            memories,
            personal,
            cli,
        })
    }

    fn print_ticket(&self, memory: &SharedMemory, addresses: &[String]) -> Result<()> {
        let ticket = create_ticket(memory.store(), memory.directory(), addresses)?;
        self.memories.add_contact(&ticket)?;
        let ticket = remotes::add_to_ticket(ticket, &self.remotes, memory.id())?;
        let excluded = memory.excluded()?;
        let row = json!({
            "ticket": ticket.as_str(),
            "memory": memory.name(),
            "removed": excluded,
        });
        self.cli.line(&row, &ticket)?;

        say!(
            "the ticket lets anyone read and change \"{}\", and nothing else: treat it like a \
             password",
            memory.name()
        );
        if !excluded.is_empty() {
            let names = excluded.iter().join(", ");
            say!("removed: {names}. Keep the ticket from them, unless you want them back");
        }
        if addresses.is_empty() && self.remotes.of_memory(memory.id())?.is_empty() {
            ticket::warn_about_reach(memory.store(), memory.directory())?;
            let add = self.cli.hint_for_memory(memory.name(), "remote add URL");
            say!("to sync through a git repository, run `{add}`, and then print a new ticket");
        }

        // The ticket must work after this machine has gone offline. The personal memory syncs too,
        // because it carries the key to the user's other machines.
        remotes::sync(&self.remotes, None).map(drop)
    }

    fn remove(&self, person: &str, options: &Share) -> Result<()> {
        let memory = self.memories.open(&options.name)?;
        let name = memory.name();
        // Files under the old key are never read after the rotation.
        remotes::sync(&self.remotes, None)?;
        let membership = memory.membership()?;
        let member = membership.find(person).map_err(|error| {
            let rotate = self.cli.hint_for_memory(name, "invite --rotate");
            format!("{error}. To lock out someone who is not listed, run `{rotate}`")
        })?;
        let leave = self.cli.hint_for_memory(name, "leave");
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

        let memory = node::connect(&self.memories, &self.personal, memory.id())?;
        // Validate the addresses before rotating the key.
        create_ticket(memory.store(), memory.directory(), &options.address)?;
        self.memories.remove_member(&memory, member)?;

        self.print_ticket(&memory, &options.address)?;
        explain_rotation(&memory)?;
        for remote in self.remotes.of_memory(memory.id())? {
            let kind = remote.location.folder().map_or("git access", |_| "access");
            say!(
                "also revoke {}'s {kind} to {}. Until then, they can delete its files, and read \
                 those under the old key",
                member.name,
                remote.location
            );
        }
        node::explain_if_not_served(&memory, &self.personal, self.cli);
        Ok(())
    }

    fn bind(&self, name: &str, directory: &Path) -> Result<()> {
        let memory = self.memories.open(name)?;
        let name = memory.name();
        let path = self.memories.bind(directory, &memory)?;

        let shown = path.display().to_string();
        let line = format!("in {shown} and below, new facts now go to \"{name}\" by default");
        let row = json!({ "memory": name, "directory": shown });
        self.cli.line(&row, printable(&line))?;

        let undo = format!("share {name} --unbind {}", quoted(&shown));
        let undo = self.cli.hint_for_store(&undo);
        say!("all its members can read them. To undo this, run `{undo}`");
        Ok(())
    }

    fn unbind(&self, name: &str, directory: &Path) -> Result<()> {
        let memory = self.memories.open(name)?;
        let why = format!("{} is not bound to \"{name}\"", directory.display());
        ensure(self.memories.unbind(directory, &memory)?, why)
    }
}

/// Prints the steps that complete a rotation of the key.
fn explain_rotation(memory: &SharedMemory) -> Result<()> {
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

    say!(
        "the key has been replaced. Next:\n  \
         1. Send the ticket to the remaining members ({names}), but not through this memory.\n  \
         2. Each of them runs `consilience join TICKET` on one machine.\n  \
         3. Every other machine, also one of yours, gets the key when it next syncs with its \
         owner's machines. Until then, what is written there still reaches the old key.\n  \
         4. Check with `consilience status` that each of them is in sync again.\n\
         Whoever had the old key keeps what they have already received"
    );
    Ok(())
}
