//! Packets of the milter protocol, version 6: a length, a command and its data.
//!
//! This file encodes the data of our commands, and decodes a milter's edits and decisions. Texts
//! end with NUL, and numbers are big-endian. `has_leading_space` is a negotiated option: the values
//! of header fields include the space after the colon, in both directions.

use std::net::{IpAddr, SocketAddr};

use ppsw_mail::{
    message::fields,
    smtp::codes::{Class, Codes},
};
use ppsw_policy::{Edit, EnvelopeAddress, FilterResult, Verdict};

use super::{
    response,
    step::{Step, split_u32},
};
use crate::{bare_address, failure::FilterError, is_field_name};

/// Longest chunk of a body.
pub(super) const BODY_CHUNK_BYTES_MAX: usize = 65_535;

/// Writes a packet.
pub(super) fn packet(command: u8, data: &[u8]) -> Vec<u8> {
    // Data is at most a field or a chunk of a body, far shorter than 4 GiB.
    let length = u32::try_from(data.len() + 1).unwrap_or(u32::MAX);
    let mut packet = Vec::with_capacity(data.len() + 5);
    packet.extend_from_slice(&length.to_be_bytes());
    packet.push(command);
    packet.extend_from_slice(data);
    packet
}

/// Encodes texts, each ended by a NUL. Any NUL within them is dropped.
pub(super) fn encode_texts<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let mut data = Vec::new();
    for text in texts {
        data.extend(text.bytes().filter(|byte| *byte != 0));
        data.push(0);
    }
    data
}

/// Encodes the client: its name, address family, port and address.
pub(super) fn encode_client(name: Option<&str>, address: SocketAddr) -> Vec<u8> {
    let ip = address.ip().to_canonical();
    let mut data = encode_texts([name.unwrap_or(&format!("[{ip}]"))]);
    data.push(if matches!(ip, IpAddr::V4(_)) { b'4' } else { b'6' });
    data.extend_from_slice(&address.port().to_be_bytes());
    data.extend(encode_texts([&*ip.to_string()]));
    data
}

/// Encodes the arguments of `MAIL` or `RCPT`.
pub(super) fn encode_path(path: &EnvelopeAddress) -> Vec<u8> {
    let mut data = encode_texts([&*format!("<{}>", path.address)]);
    data.extend(encode_texts(path.parameters.iter().map(String::as_str)));
    data
}

/// Encodes each field of a header as the data of a command. Lines of a field are separated by LF.
/// All other bytes stay as they are, because a signature may cover them.
pub(super) fn encode_header(header: &[u8], has_leading_space: bool) -> Vec<Vec<u8>> {
    fields(header).filter_map(|field| encode_field(field.bytes, has_leading_space)).collect()
}

fn encode_field(field: &[u8], has_leading_space: bool) -> Option<Vec<u8>> {
    let field = field.strip_suffix(b"\n").unwrap_or(field);
    let colon = field.iter().position(|byte| *byte == b':')?;
    let name = field[..colon].trim_ascii_end();
    let mut value = &field[colon + 1..];
    if !has_leading_space {
        value = value.strip_prefix(b" ").unwrap_or(value);
    }

    let mut data = Vec::with_capacity(field.len() + 2);
    data.extend_from_slice(name);
    data.push(0);
    // A stored header has a CR only at the end of a line, and a NUL would end the value.
    data.extend(value.iter().filter(|byte| !matches!(byte, 0 | b'\r')));
    data.push(0);
    Some(data)
}

/// Reads a change that a milter sends after the end of a message. Returns `None` for other packets.
pub(super) fn parse_edit(kind: u8, data: &[u8], has_leading_space: bool) -> Option<Edit> {
    Some(match kind {
        response::ADD_RECIPIENT | response::ADD_RECIPIENT_WITH_PARAMETERS => {
            Edit::AddRecipient(parse_address(data))
        }
        response::DELETE_RECIPIENT => Edit::RemoveRecipient(parse_address(data).address),
        response::CHANGE_SENDER => Edit::Sender(parse_address(data)),
        response::QUARANTINE => {
            let reason = String::from_utf8_lossy(first_text(data)).into_owned();
            Edit::Hold { reason, score: None, recheck: None, is_spam: false }
        }
        response::ADD_HEADER | response::INSERT_HEADER | response::CHANGE_HEADER => {
            parse_header_edit(kind, data, has_leading_space)?
        }
        _ => return None,
    })
}

/// Reads a change of the header. Its value gets the space after the colon, if the milter omits it.
fn parse_header_edit(kind: u8, data: &[u8], has_leading_space: bool) -> Option<Edit> {
    let space: &[u8] = if has_leading_space { b"" } else { b" " };
    Some(match kind {
        response::ADD_HEADER => {
            let (name, value) = parse_field(data)?;
            Edit::InsertField { at: usize::MAX, name, value: [space, value].concat() }
        }
        response::INSERT_HEADER => {
            let (at, rest) = split_u32(data)?;
            let (name, value) = parse_field(rest)?;
            // Our new `Received`, which the milter has not seen, counts as the first one.
            let at = (at as usize).saturating_sub(1);
            Edit::InsertField { at, name, value: [space, value].concat() }
        }
        response::CHANGE_HEADER => {
            let (number, rest) = split_u32(data)?;
            let (name, value) = parse_field(rest)?;
            // An empty value removes the field.
            let value = if value.is_empty() { None } else { Some([space, value].concat()) };
            Edit::ChangeField { name, number: (number as usize).max(1), value }
        }
        _ => return None,
    })
}

/// Reads the name and the value of a field, unless the name is invalid.
fn parse_field(data: &[u8]) -> Option<(String, &[u8])> {
    let (name, value) = split_two_texts(data);
    let name = String::from_utf8_lossy(name).into_owned();
    if is_field_name(&name) { Some((name, value)) } else { None }
}

fn parse_address(data: &[u8]) -> EnvelopeAddress {
    let (address, parameters) = split_two_texts(data);
    let parameters = String::from_utf8_lossy(parameters);
    EnvelopeAddress {
        address: bare_address(&String::from_utf8_lossy(address)),
        parameters: parameters.split_whitespace().map(str::to_owned).collect(),
    }
}

/// Returns the bytes before the first NUL.
fn first_text(data: &[u8]) -> &[u8] {
    data.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Reads two texts that end with NUL. One that is missing is empty.
fn split_two_texts(data: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = data.split(|byte| *byte == 0);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// Reads the decision with which a milter answers a step.
pub(super) fn parse_decision(
    step: Step,
    kind: u8,
    data: &[u8],
) -> Result<FilterResult, FilterError> {
    let subject = match step {
        Step::Connect | Step::Helo => "Client",
        Step::Mail => "Sender",
        Step::Rcpt => "Recipient",
        _ => "Message",
    };
    let (verdict, codes) = match kind {
        response::ACCEPT => (Verdict::Accept, Codes::default()),
        response::DISCARD => (Verdict::Discard, Codes::default()),
        response::REJECT => (Verdict::Deny(format!("{subject} refused")), Codes::default()),
        response::TEMPFAIL => {
            let text = format!("{subject} refused for now, try again later");
            (Verdict::Defer(text), Codes::default())
        }
        response::SHUTDOWN | response::CONNECTION_FAIL => {
            let codes = Codes { reply: Some(421), enhanced: None };
            (Verdict::Defer("Service not available, closing connection".to_owned()), codes)
        }
        response::REPLY_CODE => parse_reply(data).ok_or_else(|| unexpected(kind, data))?,
        _ => return Err(unexpected(kind, data)),
    };
    Ok(FilterResult { verdict, codes, ..FilterResult::default() })
}

fn unexpected(kind: u8, data: &[u8]) -> FilterError {
    FilterError::answer(&[&[kind], data].concat())
}

/// Reads a reply such as `550 5.7.1 text`, which may have several lines. `%%` stands for `%`.
fn parse_reply(data: &[u8]) -> Option<(Verdict, Codes)> {
    let text = String::from_utf8_lossy(first_text(data)).replace("%%", "%");
    let mut codes = Codes::default();
    let mut lines = Vec::new();
    for line in text.lines() {
        let line = without_continuation_mark(line)?;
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

/// Turns `550-text`, which is not the last line of its reply, into `550 text`.
fn without_continuation_mark(line: &str) -> Option<String> {
    if line.as_bytes().get(3) != Some(&b'-') {
        return Some(line.to_owned());
    }
    Some(format!("{} {}", line.get(..3)?, line.get(4..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_sent_unchanged() {
        let text = b"A: 1 \r\nDKIM-Signature:  v=1;\r\n\tb=x\r\nno field\r\nB:\xfc\r\nC: \r\n";
        let expected =
            [&b"A\x001 \0"[..], b"DKIM-Signature\0 v=1;\n\tb=x\0", b"B\0\xfc\0", b"C\0\0"];
        assert_eq!(encode_header(text, false), expected);
        let exact = encode_header(text, true);
        assert_eq!((&exact[0][..], &exact[3][..]), (&b"A\0 1 \0"[..], &b"C\0 \0"[..]));
    }

    #[test]
    fn changes_are_read() {
        let field = |index: u8| [&[0, 0, 0, index][..], b"X\0\xfc \0"].concat();
        assert_eq!(
            parse_edit(b'i', &field(3), true),
            Some(Edit::InsertField { at: 2, name: "X".to_owned(), value: b"\xfc ".to_vec() })
        );
        let value = Some(b" \xfc ".to_vec());
        assert_eq!(
            parse_edit(b'm', &field(2), false),
            Some(Edit::ChangeField { name: "X".to_owned(), number: 2, value })
        );
        let parameters = vec!["NOTIFY=NEVER".to_owned()];
        assert_eq!(
            parse_edit(b'2', b"Anna <a@x>\0NOTIFY=NEVER\0", false),
            Some(Edit::AddRecipient(EnvelopeAddress { address: "a@x".to_owned(), parameters }))
        );
        for (kind, data) in
            [(b'i', &b"\0\0"[..]), (b'h', b"\0\0"), (b'h', b"a b\0c\0"), (b'z', b"")]
        {
            assert_eq!(parse_edit(kind, data, false), None);
        }
    }

    #[test]
    fn own_replies_are_read() {
        let (verdict, codes) = parse_reply(b"550 5.7.1 100%% spam\0").unwrap();
        assert_eq!(verdict, Verdict::Deny("100% spam".to_owned()));
        assert_eq!(codes.reply, Some(550));
        let (verdict, _) = parse_reply(b"451-4.7.1 one\r\n451 4.7.1 two\0").unwrap();
        assert_eq!(verdict, Verdict::Defer("one\ntwo".to_owned()));
        assert!(
            parse_reply(b"250 fine\0").is_none()
                && parse_reply(b"\0").is_none()
                && parse_reply(b"no\0").is_none()
        );
    }
}
