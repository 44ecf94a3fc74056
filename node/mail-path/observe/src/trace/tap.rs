//! Passes the lines of one session to the traces of its node.
//!
//! While nobody watches, a session only calls [`Tap::is_on`], which reads one atomic value. During
//! a trace, the tap also keeps the session's [`RecentLines`]. A filter may match only at MAIL or
//! RCPT, and its watcher then gets the earlier lines too.
//!
//! Lines from the peer are *heard*, and ours are *said*, whichever side is the client. The `names`
//! that come with each line are the peer's host names, as far as they are known by then.

use std::net::IpAddr;

use ppsw_base::{Clock as _, SystemClock};
use ppsw_proto::control::{self as pb, trace_line::Way};

use super::{
    filter::{Direction, Names, SessionFacts},
    line::{self, SECRET, Step},
    recent::RecentLines,
    tracer::Tracer,
};

/// Connects a session with the operators who watch it.
#[derive(Debug)]
pub struct Tap {
    tracer: Tracer,
    direction: Direction,
    peer: IpAddr,
    /// Number of the session; 0 if it has none yet.
    number: u64,
    /// Whether the session has had a line, watched or not.
    has_begun: bool,
    /// Whether the trace has seen an AUTH command, after which unknown lines may be secrets.
    has_seen_auth: bool,
    /// Bytes of content that have not been reported yet.
    octets: u64,
    recent: Option<Box<RecentLines>>,
}

impl Tap {
    pub fn new(tracer: Tracer, direction: Direction, peer: IpAddr) -> Self {
        let peer = peer.to_canonical();
        Self {
            tracer,
            direction,
            peer,
            number: 0,
            has_begun: false,
            has_seen_auth: false,
            octets: 0,
            recent: None,
        }
    }

    /// Whether anybody watches. Call this before each line: if nobody does, it notes that the
    /// session has begun, and drops the lines that were kept for an earlier trace.
    pub fn is_on(&mut self) -> bool {
        if self.tracer.watch_period() != 0 {
            return true;
        }
        self.has_begun = true;
        if self.recent.is_some() {
            self.recent = None;
        }
        false
    }

    /// Records a command from the client.
    pub fn heard(&mut self, names: Names<'_>, command: &[u8]) {
        let text = line::command(command, &mut self.has_seen_auth);
        self.record(names, Way::Heard, text);
    }

    /// Records the client's part of an AUTH exchange, without its text.
    pub fn heard_secret(&mut self, names: Names<'_>) {
        self.record(names, Way::Heard, SECRET.to_owned());
    }

    /// Records our part of an AUTH exchange, without its text.
    pub fn said_secret(&mut self, names: Names<'_>) {
        self.record(names, Way::Said, SECRET.to_owned());
    }

    /// Records commands that we send, each with its line end.
    pub fn said(&mut self, names: Names<'_>, commands: &[u8]) {
        for command in lines(commands) {
            let text = line::command(command, &mut self.has_seen_auth);
            self.record(names, Way::Said, text);
        }
    }

    /// Records replies that we send, as they are on the wire.
    pub fn replied(&mut self, names: Names<'_>, replies: &[u8]) {
        for reply in lines(replies) {
            let text = line::printable(&String::from_utf8_lossy(reply));
            self.record(names, Way::Said, text);
        }
    }

    /// Records one reply of a server.
    pub fn answered(&mut self, names: Names<'_>, code: u16, texts: &[String]) {
        for (number, text) in texts.iter().enumerate() {
            let mark = if number + 1 < texts.len() { '-' } else { ' ' };
            let text = line::printable(&format!("{code}{mark}{text}"));
            self.record(names, Way::Heard, text);
        }
    }

    /// Records an event that is not part of the dialogue.
    pub fn note(&mut self, names: Names<'_>, text: &str) {
        self.record(names, Way::Note, line::printable(text));
    }

    /// Counts bytes of content. The trace never gets the content itself.
    pub fn count(&mut self, octets: usize) {
        self.octets += octets as u64;
    }

    /// Reports the size of the content when it has ended or was interrupted.
    pub fn end_of_content(&mut self, names: Names<'_>) {
        let octets = std::mem::take(&mut self.octets);
        if octets > 0 && self.is_on() {
            let way = match self.direction {
                Direction::In => Way::Heard,
                Direction::Out => Way::Said,
            };
            self.record(names, way, format!("{octets} octets of data"));
        }
    }

    fn trace_line(&self, names: Names<'_>, way: Way, text: String) -> pb::TraceLine {
        pb::TraceLine {
            time_ms: SystemClock.now().0,
            session: self.number,
            incoming: self.direction == Direction::In,
            peer: self.peer.to_string(),
            host: names.into_iter().flatten().next().unwrap_or_default().to_owned(),
            way: way.into(),
            text,
            lost: 0,
        }
    }

    /// Adds a line to the recent ones, and passes it to the watchers whose filters match.
    fn record(&mut self, names: Names<'_>, way: Way, text: String) {
        let watch_period = self.tracer.watch_period();
        // Lines from before a pause in the watching are dropped, because those in between are
        // missing.
        let needs_new_buffer =
            self.recent.as_ref().is_none_or(|recent| recent.watch_period != watch_period);
        if self.number == 0 {
            self.number = self.tracer.number_session();
        }

        let mut late_note = None;
        let has_missed_lines = needs_new_buffer && self.has_begun;
        if needs_new_buffer {
            self.has_begun = true;
        }
        if has_missed_lines {
            let text = "the session began before the trace".to_owned();
            late_note = Some(self.trace_line(names, Way::Note, text));
        }
        let line = self.trace_line(names, way, text);

        let recent = match &mut self.recent {
            Some(recent) if !needs_new_buffer => recent,
            recent => recent.insert(Box::new(RecentLines::new(watch_period))),
        };
        if let Some(note) = late_note {
            recent.push(note);
        }

        let watches = self.tracer.watches();
        let is_command = match self.direction {
            Direction::In => way == Way::Heard,
            Direction::Out => way == Way::Said,
        };
        // Take the address from the line, although that may be truncated: longer addresses are
        // refused.
        let text = line.text.clone();
        let step = if is_command { line::step(&text) } else { Step::Other };
        let recipient = match step {
            Step::Mail(sender) => {
                recent.begin_transaction(sender, &watches);
                None
            }
            Step::Rcpt(recipient) => Some(recipient),
            Step::Other => None,
        };
        recent.push(line);

        // The sender is copied because `send_to_watchers` borrows the buffer mutably.
        let sender = recent.sender.clone();
        let sender = sender.as_deref();
        let Self { direction, peer, .. } = *self;
        let facts = SessionFacts { direction, peer, names, sender, recipient };
        if let Some(recent) = &mut self.recent {
            recent.send_to_watchers(&watches, &facts);
        }
    }
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let text = bytes.split(|byte| *byte == b'\n');
    text.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).filter(|line| !line.is_empty())
}
