//! Generates man pages and shell completions from the definition of a command line.

use std::{
    io::{self, Write},
    path::Path,
};

use clap::Command;
use clap_complete::Shell;

use crate::files;

/// Writes the man pages `DIR/NAME.1` and, for each subcommand, `DIR/NAME-COMMAND.1`. Returns the
/// file names.
///
/// # Errors
/// If a file cannot be written.
pub fn man(mut command: Command, name: &'static str, dir: &Path) -> io::Result<Vec<String>> {
    command = command.name(name);
    command.build();
    let mut written = Vec::new();
    page(&command, name, dir, &mut written)?;
    Ok(written)
}

/// Prints the completion script for a shell.
pub fn completions(mut command: Command, name: &str, shell: Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    // Fails if standard output is closed early.
    let _ = io::stdout().lock().write_all(&script);
}

fn page(command: &Command, name: &str, dir: &Path, written: &mut Vec<String>) -> io::Result<()> {
    let shown = |command: &&Command| command.get_name() != "help" && !command.is_hide_set();
    for subcommand in command.get_subcommands().filter(shown) {
        page(subcommand, &format!("{name}-{}", subcommand.get_name()), dir, written)?;
    }
    // The name on the page includes the parent commands.
    let titled = command.clone().name(name.to_owned());
    let mut page = Vec::new();
    clap_mangen::Man::new(titled).section("1").render(&mut page)?;
    let file = format!("{name}.1");
    files::write(&dir.join(&file), &page)?;
    written.push(file);
    Ok(())
}
