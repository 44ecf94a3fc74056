//! One connection to a milter: its commands, and their answers.

use std::time::Duration;

use bytes::Bytes;
use ppsw_policy::{Edit, Filter, FilterResult};
use tokio::time::Instant;

use super::{
    macros::Macros,
    packet::{BODY_CHUNK_BYTES_MAX, decision, edit, header, packet, texts},
    step::{Negotiated, Step},
};
use crate::{Arrived, Facts, NewBodies, connection::Connection, failure::Failure};

/// Longest packet of a milter. Bodies come in chunks of 64 KiB.
const PACKET_BYTES_MAX: u32 = 1024 * 1024;

/// Maximum number of changes for one message.
const EDITS_MAX: usize = 1_000;

/// Time for one answer, even if the milter keeps sending progress packets.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(240);

/// The content of a message, as a milter is to see it.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The fields, without the empty line after them.
    pub header: &'a [u8],
    /// The empty line and the body.
    pub body: &'a dyn Arrived,
    pub new_bodies: &'a dyn NewBodies,
}

/// A connection after option negotiation.
#[derive(Debug)]
pub(crate) struct Link {
    connection: Connection,
    pub(super) negotiated: Negotiated,
    /// The milter wants no more commands of this kind, until one of another kind has been sent.
    skipped: Option<Step>,
    /// See [`Filter::macros`].
    configured: Vec<(String, Option<String>)>,
}

impl Link {
    pub(crate) async fn negotiate(
        connection: Connection,
        filter: &Filter,
    ) -> Result<Self, Failure> {
        let mut link = Self {
            connection,
            negotiated: Negotiated::default(),
            skipped: None,
            configured: filter.macros.clone(),
        };
        link.send(b'O', &Negotiated::offer()).await?;
        let (kind, data) = link.receive().await?;
        let negotiated = if kind == b'O' { Negotiated::read(&data) } else { None };
        link.negotiated = negotiated.ok_or_else(|| Failure::answer(&data))?;
        Ok(link)
    }

    /// Sends a command with its macros, as far as the milter wants them. Returns its decision, if it
    /// has made one.
    pub(super) async fn ask(
        &mut self,
        macros: Macros<'_>,
        data: &[u8],
    ) -> Result<Option<FilterResult>, Failure> {
        let step = macros.step;
        if self.skipped == Some(step) {
            return Ok(None);
        }
        self.command(macros, data).await?;
        if !self.negotiated.wants(step) || !self.negotiated.is_answered(step) {
            return Ok(None);
        }
        match self.receive().await? {
            (b'c', _) => Ok(None),
            (b's', _) => {
                self.skipped = Some(step);
                Ok(None)
            }
            (kind, data) => decision(step, kind, &data).map(Some),
        }
    }

    /// Sends the header and the body, and returns the decision with the changes.
    pub(crate) async fn content(
        &mut self,
        filter: &Filter,
        facts: &Facts,
        message: Message<'_>,
    ) -> Result<FilterResult, Failure> {
        let recipient = facts.recipients.last().map(|last| last.address.as_str());
        let at = |step| Macros { step, facts, recipient, refusal: None };
        for field in header(message.header, self.negotiated.has_leading_space()) {
            if let Some(decided) = self.ask(at(Step::Field), &field).await? {
                return Ok(decided);
            }
        }
        if let Some(decided) = self.ask(at(Step::EndOfHeader), &[]).await? {
            return Ok(decided);
        }
        if let Some(decided) = self.body(at(Step::Body), filter.size_max, message).await? {
            return Ok(decided);
        }
        self.command(at(Step::EndOfMessage), &[]).await?;
        self.changes(filter, message.new_bodies).await
    }

    async fn body(
        &mut self,
        macros: Macros<'_>,
        size_max: u64,
        message: Message<'_>,
    ) -> Result<Option<FilterResult>, Failure> {
        let mut size = message.header.len() as u64;
        let mut waiting = Vec::new();
        // The empty line after the header is not part of the body.
        let mut separator = 2;
        for number in 0.. {
            let part = message.body.part(number).await.map_err(Failure::unreadable)?;
            let Some(part) = part else { break };
            size += part.len() as u64;
            if size > size_max {
                return Err(Failure::larger_than(size_max));
            }
            let skipped = part.len().min(separator);
            separator -= skipped;
            waiting.extend_from_slice(&part[skipped..]);
            let complete = waiting.len() - waiting.len() % BODY_CHUNK_BYTES_MAX;
            for chunk in waiting[..complete].chunks(BODY_CHUNK_BYTES_MAX) {
                if let Some(decided) = self.ask(macros, chunk).await? {
                    return Ok(Some(decided));
                }
            }
            waiting.drain(..complete);
        }
        if waiting.is_empty() { Ok(None) } else { self.ask(macros, &waiting).await }
    }

    /// Reads the changes and the decision after the end of the message.
    async fn changes(
        &mut self,
        filter: &Filter,
        new_bodies: &dyn NewBodies,
    ) -> Result<FilterResult, Failure> {
        let (mut edits, mut has_body) = (Vec::new(), false);
        let end = Instant::now() + ANSWER_TIME_MAX;
        let decided = loop {
            let (kind, data) = match self.receive().await {
                Ok(_) if Instant::now() > end => break Err(Failure::Late),
                Ok(packet) => packet,
                Err(failure) => break Err(failure),
            };
            if kind == b'b' {
                has_body = true;
                let stored = new_bodies.add(&filter.name, Bytes::from(data)).await;
                if let Err(error) = stored {
                    break Err(Failure::Skipped(error));
                }
            } else if let Some(edit) = edit(kind, &data, self.negotiated.has_leading_space()) {
                if edits.len() >= EDITS_MAX {
                    let what = format!("more than {EDITS_MAX} changes of one message");
                    break Err(Failure::Answer(what));
                }
                edits.push(edit);
            } else if matches!(kind, b'c' | b'a' | b's') {
                edits.extend(has_body.then(|| Edit::ReplaceBody(filter.name.clone())));
                break Ok(FilterResult { edits, ..FilterResult::default() });
            } else {
                break decision(Step::EndOfMessage, kind, &data);
            }
        };
        match decided {
            // No other server is asked, because its body would be appended to this one.
            Err(failure) if has_body => {
                Err(Failure::Skipped(format!("in its new body: {failure}")))
            }
            decided => decided,
        }
    }

    /// Tells the milter to forget the current message.
    pub(super) async fn abort(&mut self) -> Result<(), Failure> {
        self.skipped = None;
        self.send(b'A', &[]).await
    }

    pub(super) async fn quit(mut self) {
        // The connection is closed in any case.
        let _ = self.send(b'Q', &[]).await;
    }

    async fn command(&mut self, macros: Macros<'_>, data: &[u8]) -> Result<(), Failure> {
        let step = macros.step;
        self.skipped = None;
        let mut packets = Vec::new();
        if self.negotiated.gets_macros(step) {
            let mut list = vec![step.letter()];
            for (name, value) in macros.list(self.negotiated.macros(step), &self.configured) {
                list.extend(texts([name, &value]));
            }
            packets = packet(b'D', &list);
        }
        if self.negotiated.wants(step) {
            packets.extend(packet(step.letter(), data));
        }
        self.connection.write(&packets).await
    }

    async fn send(&mut self, command: u8, data: &[u8]) -> Result<(), Failure> {
        self.connection.write(&packet(command, data)).await
    }

    /// Returns the next packet. Progress packets extend the timeout.
    async fn receive(&mut self) -> Result<(u8, Vec<u8>), Failure> {
        let end = Instant::now() + ANSWER_TIME_MAX;
        loop {
            self.connection.renew_deadline();
            let length = self.connection.read_exact(4).await?;
            let length = length.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
            if length == 0 || length > PACKET_BYTES_MAX {
                return Err(Failure::Answer(format!("a packet of {length} bytes")));
            }
            let mut data = self.connection.read_exact(length as usize).await?;
            let kind = data.remove(0);
            if kind != b'p' {
                return Ok((kind, data));
            }
            if Instant::now() > end {
                return Err(Failure::Late);
            }
        }
    }
}
