//! The sendmail program: `ppswd sendmail`, or a link to `ppswd` with that name. Cron, PHP and most
//! other programs send their mail with it.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! It writes each message to the disk, and hands it to a node. If none accepts it now, the message
//! stays there, and a *queue runner* in the background tries again. A service does that for all
//! users. Without the service, each user has a runner of their own.

mod aliases;
mod compose;
mod dialogue;
pub mod explode;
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
    path::{Path, PathBuf},
};

use ppsw_base::{Clock as _, SystemClock, UnixMs};
use ppsw_mail::message::{date::rfc3339, listed_addresses, plain};
use ppsw_sys::journal::{self, Priority};

use self::{
    compose::{Author, Message, header_of, named_recipients, read_message},
    dialogue::SubmittedMessage,
    kept::{State, StoredMessage},
    options::{Options, Task},
    outbox::{AttemptOutcome, Outbox, RefusalHandling},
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

/// Why the program has failed.
struct Failure {
    exit_code: u8,
    text: String,
}

impl Failure {
    fn new(exit_code: u8, reason: impl ToString) -> Self {
        Self { exit_code, text: reason.to_string() }
    }
}

/// The program with its settings.
struct Program {
    settings: Settings,
    options: Options,
    user: String,
    full_name: String,
}

/// Runs the program with these arguments. Returns its exit code.
///
/// `name` is the name under which the program was called. As `mailq` it lists the queue, and as
/// `newaliases` it checks the aliases.
#[must_use]
pub fn run(name: &str, arguments: Vec<String>) -> u8 {
    match load_program(name, arguments).and_then(|program| program.run()) {
        Ok(()) => EX_OK,
        Err(Failure { exit_code, text }) => {
            log(Priority::Error, &text);
            exit_code
        }
    }
}

fn warn(text: &str) {
    log(Priority::Warning, text);
}

fn log(priority: Priority, text: &str) {
    for line in text.lines() {
        journal::write(priority, &format!("sendmail: {line}"));
    }
}

/// Parses the command line, and loads the settings and the name of the calling user.
fn load_program(name: &str, arguments: Vec<String>) -> Result<Program, Failure> {
    let options = Options::parse(name, arguments).map_err(|error| Failure::new(EX_USAGE, error))?;
    warn(&options.warnings.join("\n"));
    let mut settings = Settings::load().map_err(|error| Failure::new(EX_CONFIG, error))?;
    // `-oA` only selects a file to check. Mail is always sent with the configured aliases.
    if options.task == Task::CheckAliases
        && let Some(aliases) = &options.aliases
    {
        settings.aliases.clone_from(aliases);
    }
    let (user, full_name) = this_user();
    Ok(Program { settings, options, user, full_name })
}

impl Program {
    fn run(&self) -> Result<(), Failure> {
        match self.options.task {
            Task::Send => self.send_input(),
            Task::ServeSmtp => self.serve_smtp(),
            Task::ListQueue => {
                let text = self.queue_listing().map_err(|error| self.spool_failure(&error))?;
                let written = io::stdout().write_all(text.as_bytes());
                written.map_err(|error| Failure::new(EX_TEMPFAIL, error))
            }
            Task::RunQueue(None) => {
                Outbox::new(&self.settings).flush().map_err(|error| self.spool_failure(&error))
            }
            Task::RunQueue(Some(interval)) => {
                // In this mode, the arguments are not recipients but spool files to retry. A sender
                // that starts its own runner passes them, because most users cannot list the spool.
                // Without arguments, this process is the service for all users.
                let spool_files: Vec<_> =
                    self.options.recipients.iter().map(PathBuf::from).collect();
                let runner = Runner::new(self.settings.clone(), interval);
                let result = if spool_files.is_empty() {
                    runner.serve()
                } else {
                    runner.run_until_empty(spool_files)
                };
                result.map_err(|error| self.spool_failure(&error))
            }
            Task::CheckAliases => {
                let faults = self.settings.check_aliases();
                if faults.is_empty() {
                    Ok(())
                } else {
                    Err(Failure::new(EX_DATAERR, faults.join("\n")))
                }
            }
            Task::Nothing => Ok(()),
        }
    }

    fn spool_failure(&self, error: &io::Error) -> Failure {
        Failure::new(EX_NOPERM, format!("{}: {error}", self.settings.spool.display()))
    }

    /// Sends the message on standard input.
    fn send_input(&self) -> Result<(), Failure> {
        let options = &self.options;
        let text = read_message(io::stdin().lock(), options.ignores_dots, MESSAGE_BYTES_MAX)
            .map_err(|error| {
                Failure::new(EX_TEMPFAIL, format!("cannot read the message: {error}"))
            })?
            .ok_or_else(|| too_large("message", MESSAGE_BYTES_MAX))?;

        let lists = options.recipients.iter();
        let recipients = lists.flat_map(|list| listed_addresses(list.as_bytes())).collect();
        let sender = match &options.sender {
            Some(sender) => {
                listed_addresses(sender.as_bytes()).into_iter().next().unwrap_or_default()
            }
            None => self.user.clone(),
        };
        self.send(SubmittedMessage { sender, recipients, content: text }, options.reads_recipients)
    }

    /// Acts as an SMTP server on standard input and output (`-bs`).
    fn serve_smtp(&self) -> Result<(), Failure> {
        let input = io::stdin().lock();
        let output = io::stdout().lock();
        dialogue::serve(input, output, &self.settings.domain, MESSAGE_BYTES_MAX, |message| {
            let reads_recipients = false;
            smtp_reply(self.send(message, reads_recipients))
        })
        .map_err(|error| Failure::new(EX_TEMPFAIL, error))
    }

    /// Completes a message, and sends or queues it. With `reads_recipients`, it also goes to the
    /// recipients in its header.
    fn send(&self, message: SubmittedMessage, reads_recipients: bool) -> Result<(), Failure> {
        let SubmittedMessage { sender, mut recipients, content } = message;
        let header = header_of(&content);
        if header.len() > HEADER_BYTES_MAX {
            return Err(too_large("header", HEADER_BYTES_MAX));
        }
        if reads_recipients {
            recipients.extend(named_recipients(header));
        }
        if recipients.is_empty() {
            let why = "expected recipients: name them as arguments, or in the header with -t";
            return Err(Failure::new(EX_USAGE, why));
        }

        let users = self.settings.users();
        let expanded = users.expand_recipients(&recipients).map_err(|Unreadable(why)| {
            Failure::new(
                EX_TEMPFAIL,
                format!("the message is not sent, because its aliases are unknown: {why}"),
            )
        })?;
        // With `-bs`, the client could mistake a warning for an SMTP reply.
        if self.options.task == Task::Send {
            for fault in users.faults(&recipients) {
                warn(&self.settings.describe(fault));
            }
        }

        // A local name such as `root` gets the domain under which the nodes know this machine's
        // users. An empty sender is the null return path `<>`, and must stay empty.
        let sender = if sender.is_empty() { sender } else { users.qualify(&sender) };
        let author = Author {
            sender: &sender,
            name: self.options.full_name.as_deref().unwrap_or(&self.full_name),
            domain: &self.settings.domain,
            is_relaying: self.options.is_relayed,
            now: SystemClock.now(),
        };
        let message = Message {
            content: author.compose(&content),
            recipients: expanded,
            notifications: self.options.notifications.clone(),
            sender,
        };
        let outcome = Outbox::new(&self.settings)
            .send(&message)
            .map_err(|error| Failure::new(EX_TEMPFAIL, error))?;
        self.report_refusals(&message, &outcome)
    }

    /// Tells the caller about refused recipients.
    ///
    /// A caller that sees a failure may send the message again, and the accepted recipients would
    /// then get it twice. So this fails only if all recipients were refused, or if the message
    /// could be neither bounced nor held, in which case nothing else would reveal the loss.
    fn report_refusals(
        &self,
        message: &Message,
        AttemptOutcome { refused, handling, .. }: &AttemptOutcome,
    ) -> Result<(), Failure> {
        if refused.is_empty() {
            return Ok(());
        }
        let mut text = String::new();
        for refusal in refused {
            _ = writeln!(text, "{}: {}", plain(&refusal.address), plain(&refusal.why.text));
        }
        _ = match handling {
            RefusalHandling::Bounced => {
                write!(text, "the message is returned to {}", message.sender)
            }
            RefusalHandling::Held(path) => {
                write!(text, "the message is held in {}", path.display())
            }
            RefusalHandling::None => write!(text, "the message can neither be returned nor held"),
        };

        if refused.len() == message.recipients.len() || *handling == RefusalHandling::None {
            return Err(Failure::new(EX_UNAVAILABLE, text));
        }
        if self.options.task == Task::Send {
            warn(&text);
        }
        Ok(())
    }

    /// Returns the output of `mailq`.
    fn queue_listing(&self) -> io::Result<String> {
        let dir = &self.settings.spool;
        let paths = match kept::list_waiting(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            waiting => [waiting?, kept::list_held(dir)?].concat(),
        };
        let mut text = String::new();
        for path in &paths {
            match StoredMessage::read_unlocked(path) {
                Ok(Some(stored)) => write_queue_entry(&mut text, path, &stored),
                // The message has left the queue since the listing, or this is no regular file.
                Ok(None) => {}
                Err(error) => {
                    let line = format!("{} cannot be read: {error}", path.display());
                    _ = writeln!(text, "{}", plain(&line));
                }
            }
        }
        if text.is_empty() {
            text.push_str("no mail waits here\n");
        }
        Ok(text)
    }
}

/// Appends the lines that `mailq` shows for one message.
///
/// ```text
/// 2026-11-23T20:00:00.123Z 412 bytes from <root@example.org>
///     deferred: relay.example.org:25: no answer within 5 s
///     ann@example.org
/// ```
///
/// Any user can write a file into the spool, so [`plain`] replaces the control characters in it.
fn write_queue_entry(text: &mut String, path: &Path, stored: &StoredMessage) {
    let Message { sender, recipients, content, .. } = &stored.message;
    let since = rfc3339(UnixMs(stored.since));
    _ = writeln!(text, "{since} {} bytes from <{}>", content.len(), plain(sender));
    if let State::Held(why) = &stored.state {
        let path = plain(&path.to_string_lossy());
        _ = writeln!(text, "    held in {path}: {}", plain(why));
    } else if !stored.deferred.is_empty() {
        _ = writeln!(text, "    deferred: {}", plain(&stored.deferred));
    }
    for recipient in recipients {
        _ = writeln!(text, "    {}", plain(recipient));
    }
}

fn smtp_reply(result: Result<(), Failure>) -> String {
    match result {
        Ok(()) => "250 2.0.0 OK".to_owned(),
        Err(Failure { exit_code: EX_TEMPFAIL, text }) => format!("451 4.3.0 {}", plain(&text)),
        Err(Failure { text, .. }) => format!("550 5.0.0 {}", plain(&text)),
    }
}

fn too_large(what: &str, bytes_max: usize) -> Failure {
    Failure::new(EX_DATAERR, format!("the {what} has more than {bytes_max} bytes"))
}
