//! `consilience --memory NAME leave`: detaches a shared memory and deletes the local copy.

use consilience_memory::sharing::SharedMemories;

use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::stores::source::open;
use crate::ui::terminal::{confirm, say};

pub fn leave(name: &str, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let memories = SharedMemories::new(&open(cli)?, cli.store()?);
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

    memories.leave(&memory)?;
    say!(
        "left \"{name}\". The other members keep what you wrote, and list you until one of them \
         runs `consilience share {name} --remove PERSON`"
    );
    Ok(())
}
