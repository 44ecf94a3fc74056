//! Milters, as Sendmail and Postfix use them: the MTA's side of version 6 of the protocol.

mod packet;

use std::time::Duration;

use bytes::Bytes;
use ppsw_mail::smtp::codes::{Class, Codes};
use ppsw_policy::{Edit, Filter, FilterResult, Verdict};
use tokio::time::Instant;

use self::packet::{
    BODY_CHUNK_BYTES_MAX, Negotiated, Step, client, edit, header, macros, packet, texts,
};
use crate::{Facts, chunks::Chunks, connection::Connection, failure::Failure, server::Server};

/// Longest packet of a filter. Bodies come in chunks of 64 KiB.
const PACKET_BYTES_MAX: u32 = 1024 * 1024;

/// Maximum number of changes for one message.
const EDITS_MAX: usize = 1_000;

/// Time for one message, even if the filter keeps sending progress packets.
const MESSAGE_TIME_MAX: Duration = Duration::from_secs(240);

/// A connection after option negotiation.
#[derive(Debug)]
pub(crate) struct Link {
    connection: Connection,
    negotiated: Negotiated,
    /// The client as the filter knows it. Only another message of that client can use the
    /// connection: `libmilter` does not answer after the command that announces another client.
    introduced: Vec<u8>,
    /// When the filter must be done, whatever it says.
    end: Instant,
}

/// An answer before the end of the message.
enum Answer {
    Continue,
    /// The filter needs nothing more of this kind.
    Skip,
    Final(FilterResult),
}

pub(crate) async fn check(
    server: &Server<Link>,
    filter: &Filter,
    facts: &Facts,
    chunks: &mut Chunks,
) -> Result<FilterResult, Failure> {
    let _place = server.place(filter.timeout).await?;
    let introduction = introduced(facts);
    if let Some(mut link) = server.idle(|link| link.introduced == introduction)
        && link.connection.is_quiet().await
    {
        match link.message(filter, facts, chunks).await {
            // The server may have closed it just now.
            Err(Failure::Broken(_)) if chunks.rewind() => {}
            result => return keep(link, server, result).await,
        }
    }
    let connection = Connection::open(&server.address, filter.timeout).await?;
    let mut link = Link::negotiate(connection).await?;
    let result = link.message(filter, facts, chunks).await;
    keep(link, server, result).await
}

/// Checks one message over a new connection.
#[cfg(feature = "fuzzing")]
pub(crate) async fn check_once(
    connection: Connection,
    filter: &Filter,
    facts: &Facts,
    chunks: &mut Chunks,
) -> Result<FilterResult, Failure> {
    let mut link = Link::negotiate(connection).await?;
    Ok(link.message(filter, facts, chunks).await?.0)
}

/// Keeps the connection after a complete message.
async fn keep(
    mut link: Link,
    server: &Server<Link>,
    result: Result<(FilterResult, bool), Failure>,
) -> Result<FilterResult, Failure> {
    let (filter_result, complete) = result?;
    // The message is checked, whatever becomes of the connection.
    if complete {
        server.keep(link);
    } else {
        let _ = link.send(b'Q', &[]).await;
    }
    Ok(filter_result)
}

impl Link {
    async fn negotiate(connection: Connection) -> Result<Self, Failure> {
        let end = Instant::now() + MESSAGE_TIME_MAX;
        let mut link =
            Self { connection, negotiated: Negotiated::default(), introduced: Vec::new(), end };
        link.send(b'O', &Negotiated::offer()).await?;
        let (kind, data) = link.receive().await?;
        let negotiated = if kind == b'O' { Negotiated::read(&data) } else { None };
        link.negotiated = negotiated.ok_or_else(|| Failure::answer(&data))?;
        Ok(link)
    }

    /// Lets the filter check a message. Also returns whether it has seen the end, so that the
    /// connection can serve another message.
    async fn message(
        &mut self,
        filter: &Filter,
        facts: &Facts,
        chunks: &mut Chunks,
    ) -> Result<(FilterResult, bool), Failure> {
        self.end = Instant::now() + MESSAGE_TIME_MAX;
        if let Some(filter_result) = self.envelope(facts).await? {
            return Ok((named(filter_result, filter), false));
        }
        if let Some(filter_result) = self.content(facts, chunks).await? {
            return Ok((named(filter_result, filter), false));
        }
        self.end = Instant::now() + MESSAGE_TIME_MAX;
        self.command(Step::EndOfMessage, facts, "", &[]).await?;
        let filter_result = self.result(filter, facts).await?;
        Ok((named(filter_result, filter), true))
    }

    /// Tells the filter who sends to whom.
    async fn envelope(&mut self, facts: &Facts) -> Result<Option<FilterResult>, Failure> {
        if self.introduced.is_empty() {
            for (step, data) in introduction(facts) {
                if let Answer::Final(filter_result) = self.ask(step, facts, "", &data).await? {
                    return Ok(Some(filter_result));
                }
            }
            self.introduced = introduced(facts);
        }
        let sender = texts([&*format!("<{}>", facts.sender)]);
        if let Answer::Final(filter_result) = self.ask(Step::Mail, facts, "", &sender).await? {
            return Ok(Some(filter_result));
        }
        let mut refused = None;
        for recipient in &facts.recipients {
            let data = texts([&*format!("<{recipient}>")]);
            if let Answer::Final(filter_result) =
                self.ask(Step::Rcpt, facts, recipient, &data).await?
            {
                let is_refusal = !matches!(filter_result.verdict, Verdict::Accept);
                if !is_refusal {
                    return Ok(Some(filter_result));
                }
                refused.get_or_insert(filter_result);
            }
        }
        // It is too late to refuse single recipients.
        if refused.is_some() {
            return Ok(refused);
        }
        match self.ask(Step::Data, facts, "", &[]).await? {
            Answer::Final(filter_result) => Ok(Some(filter_result)),
            Answer::Continue | Answer::Skip => Ok(None),
        }
    }

    async fn content(
        &mut self,
        facts: &Facts,
        chunks: &mut Chunks,
    ) -> Result<Option<FilterResult>, Failure> {
        for field in header(chunks.header(), self.negotiated) {
            match self.ask(Step::Field, facts, "", &field).await? {
                Answer::Final(filter_result) => return Ok(Some(filter_result)),
                Answer::Skip => break,
                Answer::Continue => {}
            }
        }
        if let Answer::Final(filter_result) = self.ask(Step::EndOfHeader, facts, "", &[]).await? {
            return Ok(Some(filter_result));
        }
        let mut wants_body = self.negotiated.wants(Step::Body);
        // The empty line after the header is not part of the body.
        let mut separator = 2;
        while let Some(mut chunk) = chunks.next().await? {
            let skipped = chunk.split_to(chunk.len().min(separator));
            separator -= skipped.len();
            while wants_body && !chunk.is_empty() {
                let part: Bytes = chunk.split_to(chunk.len().min(BODY_CHUNK_BYTES_MAX));
                match self.ask(Step::Body, facts, "", &part).await? {
                    Answer::Final(filter_result) => return Ok(Some(filter_result)),
                    Answer::Skip => wants_body = false,
                    Answer::Continue => {}
                }
            }
        }
        Ok(None)
    }

    /// Sends a command with its macros, unless the filter does not want it, and reads the answer.
    async fn ask(
        &mut self,
        step: Step,
        facts: &Facts,
        recipient: &str,
        data: &[u8],
    ) -> Result<Answer, Failure> {
        if !self.negotiated.wants(step) {
            return Ok(Answer::Continue);
        }
        self.command(step, facts, recipient, data).await?;
        if !self.negotiated.is_answered(step) {
            return Ok(Answer::Continue);
        }
        let (kind, data) = self.receive().await?;
        match kind {
            b'c' => Ok(Answer::Continue),
            b's' => Ok(Answer::Skip),
            _ => decision(kind, &data).map(Answer::Final).ok_or_else(|| unknown(kind, &data)),
        }
    }

    async fn command(
        &mut self,
        step: Step,
        facts: &Facts,
        recipient: &str,
        data: &[u8],
    ) -> Result<(), Failure> {
        if let Some(macros) = macros(step, facts, recipient) {
            self.send(b'D', &macros).await?;
        }
        self.send(step.letter(), data).await
    }

    /// Reads the changes and the decision after the end of the message.
    async fn result(&mut self, filter: &Filter, facts: &Facts) -> Result<FilterResult, Failure> {
        let (mut edits, mut has_body) = (Vec::new(), false);
        loop {
            let (kind, data) = self.receive().await?;
            if kind == b'b' {
                let stored = facts.new_bodies.add(&filter.name, Bytes::from(data)).await;
                stored.map_err(|error| Failure::Broken(std::io::Error::other(error)))?;
                has_body = true;
                continue;
            }
            if let Some(edit) = edit(kind, &data) {
                if edits.len() >= EDITS_MAX {
                    let what = format!("more than {EDITS_MAX} changes of one message");
                    return Err(Failure::Answer(what));
                }
                edits.push(edit);
                continue;
            }
            if has_body {
                edits.push(Edit::ReplaceBody(filter.name.clone()));
            }
            let accepted = FilterResult { edits, ..FilterResult::default() };
            return match kind {
                b'c' | b'a' => Ok(accepted),
                _ => decision(kind, &data).ok_or_else(|| unknown(kind, &data)),
            };
        }
    }

    async fn send(&mut self, command: u8, data: &[u8]) -> Result<(), Failure> {
        self.connection.write(&packet(command, data)).await
    }

    /// Returns the next packet. Progress packets extend the timeout.
    async fn receive(&mut self) -> Result<(u8, Vec<u8>), Failure> {
        loop {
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
            if Instant::now() > self.end {
                return Err(Failure::Late);
            }
            self.connection.renew_deadline();
        }
    }
}

/// The commands that introduce a client.
fn introduction(facts: &Facts) -> [(Step, Vec<u8>); 2] {
    let client = client(facts.client_name.as_deref(), facts.client);
    [(Step::Connect, client), (Step::Helo, texts([&*facts.helo]))]
}

/// Returns the facts that the filter knows after these commands.
fn introduced(facts: &Facts) -> Vec<u8> {
    let known = introduction(facts).map(|(step, data)| (macros(step, facts, ""), data));
    known
        .into_iter()
        .flat_map(|(macros, data)| [macros.unwrap_or_default(), data])
        .flatten()
        .collect()
}

/// Adds the name of the filter to what people see.
fn named(filter_result: FilterResult, filter: &Filter) -> FilterResult {
    let result = match &filter_result.verdict {
        Verdict::Deny(text) | Verdict::Defer(text) | Verdict::Drop(text) => text.as_str(),
        verdict => verdict.name(),
    };
    FilterResult { why: format!("{}: {result}", filter.name), ..filter_result }
}

fn unknown(kind: u8, data: &[u8]) -> Failure {
    Failure::answer(&[&[kind], data].concat())
}

/// Returns a final decision. `None`: the packet is no decision.
fn decision(kind: u8, data: &[u8]) -> Option<FilterResult> {
    let (verdict, codes) = match kind {
        b'a' => (Verdict::Accept, Codes::default()),
        b'd' => (Verdict::Discard, Codes::default()),
        b'r' => (Verdict::Deny("Message refused".to_owned()), Codes::default()),
        b't' => (
            Verdict::Defer("Message refused for now, try again later".to_owned()),
            Codes::default(),
        ),
        b'4' | b'f' => {
            let codes = Codes { reply: Some(421), enhanced: None };
            (Verdict::Defer("Service not available, closing connection".to_owned()), codes)
        }
        b'y' => reply(data)?,
        _ => return None,
    };
    Some(FilterResult { verdict, codes, ..FilterResult::default() })
}

/// Reads a reply such as `550 5.7.1 text`, which may have several lines. `%%` stands for `%`.
fn reply(data: &[u8]) -> Option<(Verdict, Codes)> {
    let text = data.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = String::from_utf8_lossy(text).replace("%%", "%");
    let mut codes = Codes::default();
    let mut lines = Vec::new();
    for line in text.lines() {
        // `550-` begins a line that is not the last one.
        let line = match line.as_bytes().get(3) {
            Some(b'-') => format!("{} {}", line.get(..3)?, line.get(4..)?),
            _ => line.to_owned(),
        };
        let (found, rest) = Codes::split(&line)?;
        codes = codes.or(found);
        lines.push(rest.to_owned());
    }
    let text = lines.join("\n");
    let verdict = match codes.class()? {
        Class::Never => Verdict::Deny(text),
        Class::Later => Verdict::Defer(text),
    };
    Some((verdict, codes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_replies_are_read() {
        let (verdict, codes) = reply(b"550 5.7.1 100%% spam\0").unwrap();
        assert_eq!(verdict, Verdict::Deny("100% spam".to_owned()));
        assert_eq!(codes.reply, Some(550));
        let (verdict, _) = reply(b"451-4.7.1 one\r\n451 4.7.1 two\0").unwrap();
        assert_eq!(verdict, Verdict::Defer("one\ntwo".to_owned()));
        assert!(
            reply(b"250 fine\0").is_none() && reply(b"\0").is_none() && reply(b"no\0").is_none()
        );
    }
}
