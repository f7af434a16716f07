//! `consilience --memory NAME leave`: detaches a shared memory and deletes the local copy.

use consilience_memory::sharing::SharedMemories;

use crate::failure::{Result, ensure};
use crate::node::remotes;
use crate::options::Cli;
use crate::stores::source::open;
use crate::ui::terminal::{confirm, say};

pub fn leave(name: &str, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let personal = open(cli)?;
    let memories = SharedMemories::new(&personal, cli.store()?);
    // The memory is not opened, so that a damaged one can be left too.
    let memory = memories.find(name)?;
    let memory = memory.ok_or_else(|| format!("no shared memory named \"{name}\""))?;

    let name = &memory.name;
    if memory.is_attached {
        say!("leaving detaches \"{name}\" on all your machines. The other ones keep its files");
    }
    say!(
        "this deletes {}, including any changes that no other member has received yet",
        memory.directory.display()
    );
    ensure(
        is_confirmed || confirm("Leave and delete the local copy?")?,
        "nothing was changed",
    )?;

    let links = remotes::all(&personal, cli)?.links().unwrap_or_default();
    memories.leave(&memory)?;
    for link in links
        .iter()
        .filter(|link| link.memory_id() == memory.id && !link.is_own())
    {
        say!(
            "your remote {} keeps an encrypted copy, which the team's erasures no longer reach. To \
             remove the copy, delete the ref or directory that ends in shared-{}",
            link.remote().location,
            memory.id
        );
    }
    say!(
        "left \"{name}\". The other members keep what you wrote, and list you until one of them \
         runs `consilience share {name} --remove PERSON`"
    );
    Ok(())
}
