//! `consilience --memory NAME leave`: detaches a shared memory and deletes the local copy.

use consilience_memory::sharing::Listed;

use crate::failure::{Result, ensure};
use crate::node::home;
use crate::options::Cli;
use crate::ui::terminal::{confirm, say};

fn confirm_leaving(memory: &Listed, is_confirmed: bool) -> Result<()> {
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
    )
}

pub fn leave(name: &str, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let confirm = |memory: &_| confirm_leaving(memory, is_confirmed);
    let (memory, copies) = home::open(cli)?.leave_shared(name, confirm)?;
    let name = &memory.name;
    for link in copies {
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
