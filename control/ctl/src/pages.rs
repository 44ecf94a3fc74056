//! `completions` and `man`: generates shell completions and man pages from the argument parser.

use std::{fmt, io, path::Path};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use ppsw_sys::files;
use serde::Serialize;

use crate::{Failure, args::Args};

const NAME: &str = "ppswctl";

pub(crate) fn completions(shell: Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), NAME, &mut script);
    crate::write_bytes(&script);
}

/// Writes one page per command: `ppswctl.1`, `ppswctl-queue.1`, `ppswctl-queue-hold.1` and so on.
pub(crate) fn man(dir: &Path, as_json: bool) -> Result<(), Failure> {
    let mut command = Args::command().name(NAME);
    command.build();
    let mut written = Vec::new();
    write_pages(&command, NAME, dir, &mut written)
        .map_err(|error| Failure::Usage(format!("{}: {error}", dir.display())))?;
    crate::print(&Written { pages: written }, as_json);
    Ok(())
}

/// Writes the pages of a command and its subcommands, and adds their file names to `written`.
fn write_pages(
    command: &Command,
    name: &str,
    dir: &Path,
    written: &mut Vec<String>,
) -> io::Result<()> {
    for subcommand in command.get_subcommands() {
        if subcommand.get_name() == "help" || subcommand.is_hide_set() {
            continue;
        }
        write_pages(subcommand, &format!("{name}-{}", subcommand.get_name()), dir, written)?;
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

#[derive(Serialize)]
struct Written {
    pages: Vec<String>,
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} man pages written", self.pages.len())
    }
}
