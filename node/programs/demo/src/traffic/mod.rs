//! `dev --traffic`: sends mail to the nodes in turn, and counts what arrives.
//!
//! The counts rest on the replies and on the sink's files, not on what the cluster says of itself.

mod tally;

use std::{
    collections::HashSet,
    ffi::OsString,
    fs::File,
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_smtp_kit::{Client, patient, tcp};

use super::{files, plan::Plan, screen, site::ExampleMail};
use tally::{ID_FIELD, Tally};

/// Pause after each message.
const PAUSE: Duration = Duration::from_millis(500);

/// Time for a greeting, after which the next node is tried.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for each further reply, which may have to wait for an election.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// Messages that one run sends, so that a forgotten demo does not fill the disk.
const MESSAGES_MAX: usize = 20_000;

/// The file in DIR with the ids of accepted messages, from which `--resume` goes on counting.
const JOURNAL: &str = "traffic.log";
const JOURNAL_BYTES_MAX: u64 = 64 << 20;

/// The part of a file in the sink that is searched for an id.
const HEADER_BYTES_MAX: u64 = 64 << 10;

struct Traffic {
    plan: Plan,
    /// The first example is sent repeatedly. After a failure, it moves to the end.
    examples: Vec<ExampleMail>,
    journal: File,
    tally: Tally,
    /// Names of the sink's files that have been counted.
    counted_files: HashSet<OsString>,
    /// The node that was tried last, or 0 before the first message. Nodes are numbered from 1.
    last_node: u16,
    /// The last message was not accepted. Only the first failure of a series is explained.
    is_failing: bool,
}

/// Sends messages, and keeps their counts on the screen up to date. Returns only with an error.
pub(super) async fn run(plan: Plan) -> io::Result<()> {
    let mut traffic = Traffic::open(plan)?;
    let mut shown_counts = String::new();
    for number in 0..usize::MAX {
        if number < MESSAGES_MAX {
            // The SMTP client blocks, so the state moves to a blocking thread and back.
            let sent = tokio::task::spawn_blocking(move || traffic.send_next().map(|()| traffic));
            traffic = sent.await??;
        } else if number == MESSAGES_MAX {
            screen::line(&format!("The traffic has ended after {MESSAGES_MAX} messages."));
        }
        tokio::time::sleep(PAUSE).await;

        traffic.read_sink()?;
        let counts = traffic.tally.to_string();
        if counts != shown_counts {
            screen::progress(&counts);
            shown_counts = counts;
        }
    }
    Ok(())
}

impl Traffic {
    fn open(plan: Plan) -> io::Result<Self> {
        let journal = files::append(&plan.path(JOURNAL))?;
        let mut tally = Tally::default();
        for line in files::read_text(&plan.path(JOURNAL), JOURNAL_BYTES_MAX)?.lines() {
            let Ok(id) = line.parse() else {
                let text = format!("expected a number in {JOURNAL}, found {line:?}; delete it");
                return Err(io::Error::other(text));
            };
            tally.accepted.insert(id);
        }
        let examples = plan.examples();
        let counted_files = HashSet::new();
        Ok(Self { plan, examples, journal, tally, counted_files, last_node: 0, is_failing: false })
    }

    fn send_next(&mut self) -> io::Result<()> {
        let Some(mail) = self.examples.first().cloned() else { return Ok(()) };
        let id: u64 = rand::random();
        match self.connect(&mail).and_then(|client| send(client, &mail, id)) {
            Ok(()) => {
                self.is_failing = false;
                self.tally.accepted.insert(id);
                self.journal.write_all(format!("{id}\n").as_bytes())?;
            }
            Err(error) => {
                if !self.is_failing {
                    screen::line(&format!("mail to {} was not accepted: {error}", mail.recipient));
                }
                self.is_failing = true;
                self.tally.failed += 1;
                // A rate limit or greylisting usually applies to only one direction.
                self.examples.rotate_left(1);
            }
        }
        Ok(())
    }

    /// Connects to the next node that greets, as a sender does with several MX records.
    fn connect(&mut self, mail: &ExampleMail) -> io::Result<Client> {
        let mut reasons = Vec::new();
        for _ in 0..self.plan.nodes {
            self.last_node = self.last_node % self.plan.nodes + 1;
            // Only the addresses of the node are needed, so its process id is given as 0.
            let address = self.plan.entry(self.last_node, 0).address_for(mail.direction);
            match connect_and_await_greeting(address) {
                Ok(client) => return Ok(client),
                Err(error) => reasons.push(format!("node {}: {error}", self.last_node)),
            }
        }
        Err(io::Error::other(reasons.join("; ")))
    }

    /// Adds the files that have appeared in the sink since the last call to the tally.
    fn read_sink(&mut self) -> io::Result<()> {
        let dir = self.plan.path("sink/new");
        for name in files::names(&dir)? {
            if self.counted_files.contains(&name) {
                continue;
            }
            match files::read_start(&dir.join(&name), HEADER_BYTES_MAX) {
                Ok(start) => self.tally.add_file(&String::from_utf8_lossy(&start)),
                // The user has emptied the sink since it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.counted_files.insert(name);
        }
        Ok(())
    }
}

fn connect_and_await_greeting(address: SocketAddr) -> io::Result<Client> {
    let stream = tcp(Ipv4Addr::LOCALHOST.into(), address)?;
    stream.set_read_timeout(Some(patient(GREETING_TIMEOUT)))?;
    // This reads the greeting. We keep a handle to the socket to extend the timeout afterwards.
    let client = Client::over(stream.try_clone()?)?;
    stream.set_read_timeout(Some(patient(REPLY_TIMEOUT)))?;
    Ok(client)
}

fn send(mut client: Client, mail: &ExampleMail, id: u64) -> io::Result<()> {
    let ExampleMail { sender, recipient, .. } = mail;
    let now = jiff::Timestamp::UNIX_EPOCH + Duration::from_millis(SystemClock.now().0);
    let date = now.strftime("%a, %d %b %Y %H:%M:%S +0000");
    let content = format!(
        "From: {sender}\r\nTo: {recipient}\r\nDate: {date}\r\nSubject: traffic\r\n\
         Message-ID: <{id}@client.example>\r\n{ID_FIELD}{id}\r\n\r\n\
         This message comes from ppswd dev --traffic.\r\n"
    );

    if client.command("EHLO client.example")?.want(250)?.text.contains("\nSTARTTLS") {
        client.start_tls()?;
    }
    client
        .send(sender, &[recipient], content.as_bytes())
        .map_err(|error| error.source)?
        .want(250)?;
    client.quit();
    Ok(())
}
