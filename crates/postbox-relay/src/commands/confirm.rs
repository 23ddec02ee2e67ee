//! Asks for confirmation before an irreversible change.

use crate::console;
use crate::failure::Failure;
use std::io::IsTerminal;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Confirm {
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub(super) yes: bool,
}

impl Confirm {
    /// Prints the notice. Without `--yes`, fails unless the user agrees on a terminal.
    pub(super) fn ask(self, notice: &str) -> Result<(), Failure> {
        console::notice(notice);
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Failure::usage("nothing was changed: cannot ask for confirmation without a terminal")
                .remedy("add --yes"));
        }

        console::notice("Continue? [y/N]");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(Failure::failed("nothing was changed")),
        }
    }
}
