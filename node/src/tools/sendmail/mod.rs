//! The sendmail program: `ppswd sendmail`, or a link to `ppswd` with that name. Cron, PHP and most other
//! programs send their mail with it.
//!
//! It writes each message to the disk, and hands it to a node. If none accepts it now, the message stays
//! there, and a process in the background tries again. A service does that for all users; without one,
//! each user has a process of their own.

mod compose;
mod dialogue;
mod kept;
mod options;
mod submit;

use std::{
    io::{self, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use ppsw_spool::env::{Clock as _, SystemClock};
use serde::Deserialize;

use self::{
    compose::{Author, Message, before_dot, report},
    dialogue::Dictated,
    kept::Kept,
    options::{Options, Task},
    submit::{Answers, submit},
};
use crate::sys::files;

/// Environment variable with another configuration file.
const CONFIG: &str = "PPSW_SENDMAIL";
const CONFIG_FILE: &str = "/etc/ppswd/sendmail.toml";
const CONFIG_BYTES_MAX: u64 = 64 << 10;

/// Maximum message size. Nodes have limits of their own.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Retry interval of the queue runner.
const RETRY: Duration = Duration::from_secs(10);

/// How long a message waits for a node.
const LIFETIME_MS: u64 = 5 * 86_400_000;

/// Exit codes of `sysexits.h`.
const EX_OK: u8 = 0;
const EX_USAGE: u8 = 64;
const EX_DATAERR: u8 = 65;
const EX_UNAVAILABLE: u8 = 69;
const EX_TEMPFAIL: u8 = 75;
const EX_NOPERM: u8 = 77;
const EX_CONFIG: u8 = 78;

/// `sendmail.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    /// SMTP listeners of the nodes, the nearest first.
    address: Vec<String>,
    /// Directory for messages that wait.
    spool: PathBuf,
    /// Domain of local users. Default: `/etc/mailname`, or the name of this machine.
    domain: Option<String>,
}

/// Why the program ends: exit code and text.
type Failure = (u8, String);

/// The program with its settings.
struct Program {
    config: Config,
    domain: String,
    options: Options,
    user: String,
    full_name: String,
}

/// Runs the program with these arguments. Returns its exit code.
#[must_use]
pub fn run(name: &str, arguments: Vec<String>) -> u8 {
    match begin(name, arguments).and_then(|program| program.run()) {
        Ok(()) => EX_OK,
        Err((code, text)) => {
            // Fails if standard error is closed.
            _ = writeln!(io::stderr(), "sendmail: {text}");
            code
        }
    }
}

fn begin(name: &str, arguments: Vec<String>) -> Result<Program, Failure> {
    let options = Options::parse(name, arguments).map_err(|why| (EX_USAGE, why))?;
    let path = std::env::var_os(CONFIG).map_or_else(|| PathBuf::from(CONFIG_FILE), PathBuf::from);
    let wrong = |why: String| (EX_CONFIG, format!("{}: {why}", path.display()));
    let text = files::read(&path, CONFIG_BYTES_MAX).map_err(|error| wrong(error.to_string()))?;
    let text = String::from_utf8_lossy(&text);
    let config: Config = toml::from_str(&text).map_err(|error| wrong(error.to_string()))?;
    let first = |path: &str| {
        let text = files::read(Path::new(path), CONFIG_BYTES_MAX).ok()?;
        let line = String::from_utf8_lossy(&text).lines().next()?.trim().to_owned();
        Some(line).filter(|line| !line.is_empty())
    };
    let domain = config.domain.clone().or_else(|| first("/etc/mailname"));
    let domain = domain.or_else(|| first("/proc/sys/kernel/hostname"));
    let (user, full_name) = this_user();
    let domain = domain.unwrap_or_else(|| "localhost".to_owned());
    Ok(Program { config, domain, options, user, full_name })
}

/// Returns name and full name of the user who runs this process.
fn this_user() -> (String, String) {
    let id = rustix::process::getuid().as_raw().to_string();
    let users = files::read(Path::new("/etc/passwd"), 64 << 20).unwrap_or_default();
    let users = String::from_utf8_lossy(&users);
    let mut users = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let user = users.find(|user| user.get(2) == Some(&&*id));
    match user.as_deref() {
        Some([name, _, _, _, about, ..]) => {
            let full = about.split(',').next().unwrap_or_default();
            ((*name).to_owned(), full.to_owned())
        }
        _ => (std::env::var("LOGNAME").unwrap_or(id), String::new()),
    }
}

impl Program {
    fn run(&self) -> Result<(), Failure> {
        match &self.options.task {
            Task::Send => {
                let text = read_message(io::stdin().lock(), self.options.ignores_dots)?;
                let sender = self.options.sender.as_deref().unwrap_or(&self.user);
                let Options { recipients, reads_recipients, .. } = &self.options;
                self.send(self.author(sender).compose(&text, recipients, *reads_recipients))
            }
            Task::Speak => {
                let accept = |Dictated { sender, recipients, content }: Dictated| {
                    let message = self.author(&sender).compose(&content, &recipients, false);
                    match self.send(message) {
                        Ok(()) => "250 2.0.0 OK".to_owned(),
                        Err((EX_TEMPFAIL, why)) => format!("451 4.3.0 {}", one_line(&why)),
                        Err((_, why)) => format!("550 5.0.0 {}", one_line(&why)),
                    }
                };
                let (input, output) = (io::stdin().lock(), io::stdout().lock());
                dialogue::speak(input, output, &self.domain, MESSAGE_BYTES_MAX, accept)
                    .map_err(|error| (EX_TEMPFAIL, error.to_string()))
            }
            Task::List => self.list(),
            Task::Flush(every) => self.flush(*every),
            Task::Nothing => Ok(()),
        }
    }

    fn author<'a>(&'a self, sender: &'a str) -> Author<'a> {
        let name = self.options.name.as_deref().or(Some(&*self.full_name));
        let name = name.filter(|name| !name.is_empty());
        Author { sender, name, domain: &self.domain, now: SystemClock.now() }
    }

    /// Sends a message now, or queues it.
    fn send(&self, message: Message) -> Result<(), Failure> {
        if message.recipients.is_empty() {
            return Err((EX_USAGE, "expected recipients: name them, or use -t".to_owned()));
        }
        let dir = &self.config.spool;
        _ = kept::prepare(dir);
        let refused = match Kept::create(dir, message.clone(), SystemClock.now().0) {
            Ok(kept) => {
                let path = kept.path.clone();
                let refused = self.attempt(kept).map_err(|why| (EX_TEMPFAIL, why))?;
                if files::exists(&path) {
                    self.retry_later(&path);
                }
                refused
            }
            Err(error) => {
                let Answers { waiting, why, refused } = self.ask(&message);
                if !waiting.is_empty() {
                    let dir = dir.display();
                    let why = format!("{why}; cannot queue the message in {dir}: {error}");
                    return Err((EX_TEMPFAIL, why));
                }
                refused
            }
        };
        if refused.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = refused.iter().map(|(to, why)| format!("{to}: {why}")).collect();
        Err((EX_UNAVAILABLE, lines.join("\n")))
    }

    /// Tries to send a message that is on disk, and removes it if no recipient is left. Returns the
    /// refused recipients.
    fn attempt(&self, kept: Kept) -> Result<Vec<(String, String)>, String> {
        let Answers { waiting, refused, .. } = self.ask(&kept.message);
        let done = if waiting.is_empty() { kept.remove() } else { kept.keep_for(waiting) };
        done.map_err(|error| error.to_string())?;
        Ok(refused)
    }

    fn ask(&self, message: &Message) -> Answers {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime {
            Ok(runtime) => runtime.block_on(submit(&self.config.address, &self.domain, message)),
            Err(error) => Answers {
                waiting: message.recipients.clone(),
                why: error.to_string(),
                refused: Vec::new(),
            },
        }
    }

    /// Starts a queue runner for a queued message. Users who cannot list the directory name it.
    fn retry_later(&self, path: &Path) {
        let dir = &self.config.spool;
        if kept::is_served(dir) {
            return;
        }
        let Ok(program) = std::env::current_exe() else { return };
        let mut command = Command::new(program);
        command.args(["sendmail", &format!("-q{}s", RETRY.as_secs())]);
        command.arg(path).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // If it cannot start, the next message or the service sends this one, too.
        _ = command.spawn();
    }

    /// Runs the queue. If messages are named, exits once none of this user's messages is left.
    fn flush(&self, every: Option<Duration>) -> Result<(), Failure> {
        let dir = &self.config.spool;
        let unread = |error: io::Error| (EX_NOPERM, format!("{}: {error}", dir.display()));
        let named: Vec<PathBuf> = self.options.recipients.iter().map(PathBuf::from).collect();
        let Some(every) = every else {
            self.attempt_all(&kept::list(dir).map_err(unread)?);
            return Ok(());
        };
        if kept::list(dir).is_err() && !named.is_empty() {
            while named.iter().any(|path| files::exists(path)) {
                self.attempt_all(&named);
                std::thread::sleep(every);
            }
            return Ok(());
        }
        // A message that arrives while this process ends relies on it: look again without the lock.
        while named.is_empty() || !kept::list(dir).map_err(unread)?.is_empty() {
            // Two processes do no harm, because each message has a lock. So nobody can keep the service
            // from its work.
            let service = kept::serve(dir).ok().flatten();
            if service.is_none() && !named.is_empty() {
                return Ok(());
            }
            loop {
                self.attempt_all(&kept::list(dir).map_err(unread)?);
                if !named.is_empty() && kept::list(dir).map_err(unread)?.is_empty() {
                    break;
                }
                std::thread::sleep(every);
            }
        }
        Ok(())
    }

    fn attempt_all(&self, paths: &[PathBuf]) {
        for path in paths {
            // A damaged file, or one that cannot be read, must not keep the others waiting.
            if let Ok(Some(kept)) = Kept::open(path) {
                self.attempt_again(kept);
            }
        }
    }

    /// Retries a message, and bounces its failed recipients.
    fn attempt_again(&self, kept: Kept) {
        let (message, path, since) = (kept.message.clone(), kept.path.clone(), kept.since);
        let Ok(mut refused) = self.attempt(kept) else { return };
        let now = SystemClock.now();
        if since.saturating_add(LIFETIME_MS) < now.0
            && let Ok(Some(old)) = Kept::open(&path)
        {
            let late = |to: &String| (to.clone(), "no node accepted it in time".to_owned());
            refused.extend(old.message.recipients.iter().map(late));
            _ = old.remove();
        }
        let report = report(&message, &refused, &self.author(""));
        if let Some(report) = report.filter(|_| !refused.is_empty()) {
            // If the disk is full, the log of the node has the refusal.
            if let Ok(report) = Kept::create(&self.config.spool, report, now.0) {
                _ = self.attempt(report);
            }
        }
    }

    fn list(&self) -> Result<(), Failure> {
        let dir = &self.config.spool;
        let all = match kept::list(dir) {
            Ok(all) => all,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err((EX_NOPERM, format!("{}: {error}", dir.display()))),
        };
        let mut text = String::new();
        for path in &all {
            let Ok(Some(kept)) = Kept::open(path) else { continue };
            let Message { sender, recipients, content } = &kept.message;
            let since = ppsw_mail::message::date::rfc3339(ppsw_spool::env::UnixMs(kept.since));
            text += &format!("{since} {} bytes from <{}>\n", content.len(), one_line(sender));
            recipients.iter().for_each(|to| text += &format!("    {}\n", one_line(to)));
        }
        if all.is_empty() {
            text.push_str("no mail waits here\n");
        }
        io::stdout().write_all(text.as_bytes()).map_err(|error| (EX_TEMPFAIL, error.to_string()))
    }
}

/// Makes a text printable in one line.
fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Reads a message to the end, or to a line with a single dot.
fn read_message(input: impl io::Read, ignores_dots: bool) -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    let most = MESSAGE_BYTES_MAX as u64 + 1;
    let read = input.take(most).read_to_end(&mut text);
    read.map_err(|error| (EX_TEMPFAIL, format!("cannot read the message: {error}")))?;
    if text.len() > MESSAGE_BYTES_MAX {
        let why = format!("the message has more than {MESSAGE_BYTES_MAX} bytes");
        return Err((EX_DATAERR, why));
    }
    if !ignores_dots {
        text.truncate(before_dot(&text).len());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_dot_ends_a_message_unless_it_is_ignored() {
        let text = b"A: b\n\n..\n.\nrest\n";
        assert_eq!(read_message(&text[..], false).unwrap(), b"A: b\n\n..\n");
        assert_eq!(read_message(&text[..], true).unwrap(), text);
    }
}
