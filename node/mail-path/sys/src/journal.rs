//! Writes to standard error. If that leads to systemd's journal, each line begins with its priority
//! (sd-daemon(3)), by which `journalctl -p` selects.

use std::{
    io::{self, Write as _},
    os::fd::AsFd,
    sync::LazyLock,
};

/// The priorities of syslog that ppswitch uses.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| is_stream(&stream, io::stderr()))
});

/// Writes one or more lines. They are lost if standard error is closed or on a full disk.
pub fn write(priority: Priority, text: &str) {
    let prefix = if *IS_JOURNAL { format!("<{}>", priority as u8) } else { String::new() };
    // The journal makes an entry of each line. A line without a prefix would lose the priority, and
    // its text could set another one.
    let lines: String = text.lines().flat_map(|line| [&prefix, line, "\n"]).collect();
    let _ = io::stderr().write_all(lines.as_bytes());
}

/// Whether a file has the `DEVICE:INODE` that systemd has put into `JOURNAL_STREAM`. It is not
/// enough that the variable is set, because programs whose output is redirected inherit it too
/// (systemd.exec(5)).
fn is_stream(stream: &str, file: impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
}
