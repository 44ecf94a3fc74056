//! The sendmail program: `ppswd sendmail`, or a link to `ppswd` with that name. Cron, PHP and most other
//! programs send their mail with it.
//!
//! It writes each message to the disk, and hands it to a node. If none accepts it now, the message stays
//! there, and a process in the background tries again. A service does that for all users; without one,
//! each user has a process of their own.

mod aliases;
mod compose;
mod dialogue;
mod kept;
mod options;
mod outbox;
mod report;
mod runner;
mod settings;
mod submit;
mod troubles;
mod users;

use std::{
    fmt::Write as _,
    io::{self, Write as _},
    path::PathBuf,
};

use ppsw_base::{Clock as _, SystemClock, UnixMs};
use ppsw_mail::message::{date::rfc3339, listed_addresses, plain};
use ppsw_sys::journal::{self, Priority};

use self::{
    compose::{Author, Message, header_of, named_recipients, read_message},
    dialogue::Dictated,
    kept::{State, Stored},
    options::{Options, Task},
    outbox::{Outbox, Remedy, Sent},
    runner::Runner,
    settings::{Settings, this_user},
    users::Unreadable,
};

/// Maximum sizes of a message and of its header. Nodes have limits of their own.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
const HEADER_BYTES_MAX: usize = 4 << 20;

/// Exit codes of `sysexits.h`.
const EX_OK: u8 = 0;
const EX_USAGE: u8 = 64;
const EX_DATAERR: u8 = 65;
const EX_UNAVAILABLE: u8 = 69;
const EX_TEMPFAIL: u8 = 75;
const EX_NOPERM: u8 = 77;
const EX_CONFIG: u8 = 78;

/// Why the program ends: exit code and text.
type Failure = (u8, String);

/// The program with its settings.
struct Program {
    settings: Settings,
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
            say(Priority::Error, &text);
            code
        }
    }
}

fn warn(text: &str) {
    say(Priority::Warning, text);
}

fn say(priority: Priority, text: &str) {
    for line in text.lines() {
        journal::write(priority, &format!("sendmail: {line}"));
    }
}

fn begin(name: &str, arguments: Vec<String>) -> Result<Program, Failure> {
    let options = Options::parse(name, arguments).map_err(|why| (EX_USAGE, why))?;
    warn(&options.warnings.join("\n"));
    let mut settings = Settings::load().map_err(|why| (EX_CONFIG, why))?;
    if let (Task::CheckAliases, Some(aliases)) = (&options.task, &options.aliases) {
        settings.aliases.clone_from(aliases);
    }
    let (user, full_name) = this_user();
    Ok(Program { settings, options, user, full_name })
}

impl Program {
    fn run(&self) -> Result<(), Failure> {
        let dir = self.settings.spool.display();
        let unread = |error: io::Error| (EX_NOPERM, format!("{dir}: {error}"));
        match self.options.task {
            Task::Send => self.send_input(),
            Task::Speak => self.speak(),
            Task::List => {
                let text = self.list().map_err(unread)?;
                let written = io::stdout().write_all(text.as_bytes());
                written.map_err(|error| (EX_TEMPFAIL, error.to_string()))
            }
            Task::Flush(None) => Outbox::new(&self.settings).flush().map_err(unread),
            Task::Flush(Some(every)) => {
                let named: Vec<_> = self.options.recipients.iter().map(PathBuf::from).collect();
                let runner = Runner::new(self.settings.clone(), every);
                if named.is_empty() { runner.serve() } else { runner.finish(named) }.map_err(unread)
            }
            Task::CheckAliases => {
                let faults = self.settings.check_aliases();
                if faults.is_empty() { Ok(()) } else { Err((EX_DATAERR, faults.join("\n"))) }
            }
            Task::Nothing => Ok(()),
        }
    }

    /// Sends the message on standard input.
    fn send_input(&self) -> Result<(), Failure> {
        let options = &self.options;
        let text = read_message(io::stdin().lock(), options.ignores_dots, MESSAGE_BYTES_MAX)
            .map_err(|error| (EX_TEMPFAIL, format!("cannot read the message: {error}")))?
            .ok_or_else(|| too_large("message", MESSAGE_BYTES_MAX))?;
        let lists = options.recipients.iter();
        let recipients = lists.flat_map(|list| listed_addresses(list.as_bytes())).collect();
        let sender = options.sender.as_ref().map_or_else(
            || self.user.clone(),
            |sender| listed_addresses(sender.as_bytes()).into_iter().next().unwrap_or_default(),
        );
        self.send(Dictated { sender, recipients, content: text }, options.reads_recipients)
    }

    fn speak(&self) -> Result<(), Failure> {
        let accept = |message| match self.send(message, false) {
            Ok(()) => "250 2.0.0 OK".to_owned(),
            Err((EX_TEMPFAIL, why)) => format!("451 4.3.0 {}", plain(&why)),
            Err((_, why)) => format!("550 5.0.0 {}", plain(&why)),
        };
        let (input, output) = (io::stdin().lock(), io::stdout().lock());
        dialogue::speak(input, output, &self.settings.domain, MESSAGE_BYTES_MAX, accept)
            .map_err(|error| (EX_TEMPFAIL, error.to_string()))
    }

    /// Completes a message, and sends or queues it. `reads_recipients`: its header names recipients, too.
    fn send(&self, message: Dictated, reads_recipients: bool) -> Result<(), Failure> {
        let Dictated { sender, mut recipients, content } = message;
        let header = header_of(&content);
        if header.len() > HEADER_BYTES_MAX {
            return Err(too_large("header", HEADER_BYTES_MAX));
        }
        if reads_recipients {
            recipients.extend(named_recipients(header));
        }
        if recipients.is_empty() {
            let why = "expected recipients: name them as arguments, or in the header with -t";
            return Err((EX_USAGE, why.to_owned()));
        }
        let users = self.settings.users();
        let expanded = users.recipients(&recipients).map_err(|Unreadable(why)| {
            (
                EX_TEMPFAIL,
                format!("the message is not sent, because its aliases are unknown: {why}"),
            )
        })?;
        // Programs that speak SMTP with us may take this for a reply.
        if self.options.task == Task::Send {
            for fault in users.faults(&recipients) {
                warn(&self.settings.describe(fault));
            }
        }
        let sender = if sender.is_empty() { sender } else { users.complete(&sender) };
        let author = Author {
            sender: &sender,
            name: self.options.name.as_deref().unwrap_or(&self.full_name),
            domain: &self.settings.domain,
            relays: self.options.is_relayed,
            now: SystemClock.now(),
        };
        let message = Message {
            content: author.compose(&content),
            recipients: expanded,
            notifications: self.options.notifications.clone(),
            sender,
        };
        let sent = Outbox::new(&self.settings).send(&message);
        self.conclude(&message, &sent.map_err(|error| (EX_TEMPFAIL, error.to_string()))?)
    }

    /// Tells the caller about refusals. The program fails only if nobody gets the message, or nothing else
    /// tells of them, because a caller that sends it again would cause duplicates.
    fn conclude(
        &self,
        message: &Message,
        Sent { refused, remedy, .. }: &Sent,
    ) -> Result<(), Failure> {
        if refused.is_empty() {
            return Ok(());
        }
        let mut text = String::new();
        for refusal in refused {
            _ = writeln!(text, "{}: {}", plain(&refusal.address), plain(&refusal.why.text));
        }
        _ = match remedy {
            Remedy::Bounced => write!(text, "the message is returned to {}", message.sender),
            Remedy::Held(path) => write!(text, "the message is held in {}", path.display()),
            Remedy::None => write!(text, "the message can neither be returned nor held"),
        };
        if refused.len() == message.recipients.len() || *remedy == Remedy::None {
            return Err((EX_UNAVAILABLE, text));
        }
        if self.options.task == Task::Send {
            warn(&text);
        }
        Ok(())
    }

    fn list(&self) -> io::Result<String> {
        let dir = &self.settings.spool;
        let all = match kept::list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            waiting => [waiting?, kept::list_held(dir)?].concat(),
        };
        let mut text = String::new();
        for path in &all {
            let kept = match Stored::look_at(path) {
                Ok(Some(kept)) => kept,
                Ok(None) => continue,
                Err(error) => {
                    _ = writeln!(
                        text,
                        "{}",
                        plain(&format!("{} cannot be read: {error}", path.display()))
                    );
                    continue;
                }
            };
            let Message { sender, recipients, content, .. } = &kept.message;
            let since = rfc3339(UnixMs(kept.since));
            _ = writeln!(text, "{since} {} bytes from <{}>", content.len(), plain(sender));
            if let State::Held(why) = &kept.state {
                let path = plain(&path.to_string_lossy());
                _ = writeln!(text, "    held in {path}: {}", plain(why));
            } else if !kept.deferred.is_empty() {
                _ = writeln!(text, "    deferred: {}", plain(&kept.deferred));
            }
            for to in recipients {
                _ = writeln!(text, "    {}", plain(to));
            }
        }
        if text.is_empty() {
            text.push_str("no mail waits here\n");
        }
        Ok(text)
    }
}

fn too_large(what: &str, bytes_max: usize) -> Failure {
    (EX_DATAERR, format!("the {what} has more than {bytes_max} bytes"))
}
