//! One connection to a milter: its commands, and their answers.
//!
//! A packet consists of its length in four bytes, a letter for its kind, and data. In the opening
//! negotiation, the milter says which steps of a session it wants to see, and which it will answer.
//! Each step is then sent after its macros, and the milter either continues or decides. After the
//! end of the message, it may send changes before its final decision.

use std::time::Duration;

use bytes::Bytes;
use ppsw_policy::{Edit, Filter, FilterResult};
use tokio::time::Instant;

use super::{
    macros::Macros,
    packet::{
        BODY_CHUNK_BYTES_MAX, encode_header, encode_texts, packet, parse_decision, parse_edit,
    },
    response,
    step::{Negotiated, Step},
};
use crate::{Facts, NewBodies, StoredBody, connection::Connection, failure::FilterError};

// The commands that are not steps of a session.
const NEGOTIATE: u8 = b'O';
const DEFINE_MACROS: u8 = b'D';
const ABORT: u8 = b'A';
const QUIT: u8 = b'Q';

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
    pub body: &'a dyn StoredBody,
    /// Stores the replacement body, if the milter sends one.
    pub new_bodies: &'a dyn NewBodies,
}

/// A packet from the milter.
struct ReceivedPacket {
    kind: u8,
    data: Vec<u8>,
}

/// The changes that a milter has sent so far for one message.
#[derive(Default)]
struct Changes {
    edits: Vec<Edit>,
    has_new_body: bool,
}

/// A connection after option negotiation.
#[derive(Debug)]
pub(crate) struct Link {
    connection: Connection,
    pub(super) negotiated: Negotiated,
    /// The milter wants no more commands of this kind, until one of another kind has been sent.
    skipped_step: Option<Step>,
    /// The macros that the policy adds: the name of each, and its value if that is fixed.
    configured_macros: Vec<(String, Option<String>)>,
}

impl Link {
    /// Offers our version and options, and reads the milter's choice.
    pub(crate) async fn negotiate(
        connection: Connection,
        filter: &Filter,
    ) -> Result<Self, FilterError> {
        let mut link = Self {
            connection,
            negotiated: Negotiated::default(),
            skipped_step: None,
            configured_macros: filter.macros.clone(),
        };
        link.send(NEGOTIATE, &Negotiated::offer()).await?;
        let ReceivedPacket { kind, data } = link.receive().await?;
        let negotiated = if kind == NEGOTIATE { Negotiated::read(&data) } else { None };
        link.negotiated = negotiated.ok_or_else(|| FilterError::answer(&data))?;
        Ok(link)
    }

    /// Sends a command with its macros, as far as the milter wants them. Returns its decision, if
    /// it has made one.
    pub(super) async fn ask(
        &mut self,
        macros: Macros<'_>,
        data: &[u8],
    ) -> Result<Option<FilterResult>, FilterError> {
        let step = macros.step;
        if self.skipped_step == Some(step) {
            return Ok(None);
        }
        self.send_step(macros, data).await?;
        if !self.negotiated.wants(step) || !self.negotiated.is_answered(step) {
            return Ok(None);
        }
        let ReceivedPacket { kind, data } = self.receive().await?;
        match kind {
            response::CONTINUE => Ok(None),
            response::SKIP => {
                self.skipped_step = Some(step);
                Ok(None)
            }
            _ => parse_decision(step, kind, &data).map(Some),
        }
    }

    /// Sends the header and the body, and returns the decision with the changes.
    pub(crate) async fn check_content(
        &mut self,
        filter: &Filter,
        facts: &Facts,
        message: Message<'_>,
    ) -> Result<FilterResult, FilterError> {
        let recipient = facts.recipients.last().map(|last| last.address.as_str());
        let macros = Macros { step: Step::Field, facts, recipient, refusal: None };
        for field in encode_header(message.header, self.negotiated.has_leading_space()) {
            if let Some(decision) = self.ask(macros, &field).await? {
                return Ok(decision);
            }
        }
        if let Some(decision) = self.ask(macros.at(Step::EndOfHeader), &[]).await? {
            return Ok(decision);
        }
        if let Some(decision) =
            self.send_body(macros.at(Step::Body), filter.size_max, message).await?
        {
            return Ok(decision);
        }
        self.send_step(macros.at(Step::EndOfMessage), &[]).await?;
        self.receive_changes(filter, message.new_bodies).await
    }

    /// Sends the body in chunks of the largest size, until the milter makes a decision.
    async fn send_body(
        &mut self,
        macros: Macros<'_>,
        size_max: u64,
        message: Message<'_>,
    ) -> Result<Option<FilterResult>, FilterError> {
        let mut size = message.header.len() as u64;
        let mut unsent = Vec::new();
        // The empty line after the header is not part of the body.
        let mut separator_left = "\r\n".len();
        for number in 0.. {
            let part = message.body.part(number).await.map_err(FilterError::unreadable)?;
            let Some(part) = part else { break };
            size += part.len() as u64;
            if size > size_max {
                return Err(FilterError::larger_than(size_max));
            }

            let separator_bytes = part.len().min(separator_left);
            separator_left -= separator_bytes;
            unsent.extend_from_slice(&part[separator_bytes..]);
            let whole_chunks_end = unsent.len() - unsent.len() % BODY_CHUNK_BYTES_MAX;
            for chunk in unsent[..whole_chunks_end].chunks(BODY_CHUNK_BYTES_MAX) {
                if let Some(decision) = self.ask(macros, chunk).await? {
                    return Ok(Some(decision));
                }
            }
            unsent.drain(..whole_chunks_end);
        }
        if unsent.is_empty() { Ok(None) } else { self.ask(macros, &unsent).await }
    }

    /// Reads the changes and the decision after the end of the message.
    async fn receive_changes(
        &mut self,
        filter: &Filter,
        new_bodies: &dyn NewBodies,
    ) -> Result<FilterResult, FilterError> {
        let mut changes = Changes::default();
        match self.receive_until_decision(filter, new_bodies, &mut changes).await {
            // No other server is asked, because its body would be appended to this one.
            Err(failure) if changes.has_new_body => {
                Err(FilterError::Skipped(format!("in its new body: {failure}")))
            }
            decision => decision,
        }
    }

    /// Collects `changes` until the milter decides. If it accepts, the edits move into the result.
    async fn receive_until_decision(
        &mut self,
        filter: &Filter,
        new_bodies: &dyn NewBodies,
        changes: &mut Changes,
    ) -> Result<FilterResult, FilterError> {
        let deadline = Instant::now() + ANSWER_TIME_MAX;
        loop {
            let ReceivedPacket { kind, data } = self.receive().await?;
            if Instant::now() > deadline {
                return Err(FilterError::TimedOut);
            }

            if kind == response::REPLACE_BODY {
                changes.has_new_body = true;
                let stored = new_bodies.add(&filter.name, Bytes::from(data)).await;
                stored.map_err(FilterError::Skipped)?;
            } else if let Some(edit) = parse_edit(kind, &data, self.negotiated.has_leading_space())
            {
                if changes.edits.len() >= EDITS_MAX {
                    let what = format!("more than {EDITS_MAX} changes of one message");
                    return Err(FilterError::Answer(what));
                }
                changes.edits.push(edit);
            } else if matches!(kind, response::CONTINUE | response::ACCEPT | response::SKIP) {
                let mut edits = std::mem::take(&mut changes.edits);
                if changes.has_new_body {
                    edits.push(Edit::ReplaceBody(filter.name.clone()));
                }
                return Ok(FilterResult { edits, ..FilterResult::default() });
            } else {
                return parse_decision(Step::EndOfMessage, kind, &data);
            }
        }
    }

    /// Tells the milter to forget the current message.
    pub(super) async fn abort(&mut self) -> Result<(), FilterError> {
        self.skipped_step = None;
        self.send(ABORT, &[]).await
    }

    pub(super) async fn quit(mut self) {
        // The connection is closed in any case.
        let _ = self.send(QUIT, &[]).await;
    }

    /// Sends the macros and the command of a step in one write, without waiting for an answer.
    async fn send_step(&mut self, macros: Macros<'_>, data: &[u8]) -> Result<(), FilterError> {
        let step = macros.step;
        self.skipped_step = None;
        let mut packets = Vec::new();
        if self.negotiated.gets_macros(step) {
            let mut list = vec![step.letter()];
            for (name, value) in macros.list(self.negotiated.macros(step), &self.configured_macros)
            {
                list.extend(encode_texts([name, &value]));
            }
            packets = packet(DEFINE_MACROS, &list);
        }
        if self.negotiated.wants(step) {
            packets.extend(packet(step.letter(), data));
        }
        self.connection.write(&packets).await
    }

    async fn send(&mut self, command: u8, data: &[u8]) -> Result<(), FilterError> {
        self.connection.write(&packet(command, data)).await
    }

    /// Returns the next packet. Progress packets extend the timeout.
    async fn receive(&mut self) -> Result<ReceivedPacket, FilterError> {
        let deadline = Instant::now() + ANSWER_TIME_MAX;
        loop {
            self.connection.renew_deadline();
            let length = self.connection.read_exact(4).await?;
            let length = length.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
            if length == 0 || length > PACKET_BYTES_MAX {
                return Err(FilterError::Answer(format!("a packet of {length} bytes")));
            }
            let mut data = self.connection.read_exact(length as usize).await?;
            let kind = data.remove(0);
            if kind != response::PROGRESS {
                return Ok(ReceivedPacket { kind, data });
            }
            if Instant::now() > deadline {
                return Err(FilterError::TimedOut);
            }
        }
    }
}
