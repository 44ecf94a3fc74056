//! Packets of the milter protocol, version 6: a length, a command and its data.

use std::net::{IpAddr, SocketAddr};

use ppsw_mail::{
    AddrSpec,
    message::{RawField, fields},
};
use ppsw_policy::Edit;

use crate::{Facts, bare};

/// The version of the protocol that we speak.
const VERSION: u32 = 6;

/// Changes that a filter may ask for: all.
const ACTIONS: u32 = 0x1ff;

/// Commands that a filter may decline, and answers that it may omit: everything in version 6, but no
/// refused recipients.
const OPTIONS: u32 = 0x001f_f7ff;

/// The filter wants values of fields with the space after the colon.
const LEADING_SPACE: u32 = 0x10_0000;

/// Longest chunk of a body.
pub(super) const BODY_CHUNK_BYTES_MAX: usize = 65_535;

/// A command to the filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Connect,
    Helo,
    Mail,
    Rcpt,
    Data,
    Field,
    EndOfHeader,
    Body,
    EndOfMessage,
}

impl Step {
    /// The letter of the command, the option that leaves it out, and the one that leaves out its
    /// answer.
    const fn codes(self) -> (u8, u32, u32) {
        match self {
            Self::Connect => (b'C', 0x1, 0x1000),
            Self::Helo => (b'H', 0x2, 0x2000),
            Self::Mail => (b'M', 0x4, 0x4000),
            Self::Rcpt => (b'R', 0x8, 0x8000),
            Self::Data => (b'T', 0x200, 0x1_0000),
            Self::Field => (b'L', 0x20, 0x80),
            Self::EndOfHeader => (b'N', 0x40, 0x4_0000),
            Self::Body => (b'B', 0x10, 0x8_0000),
            Self::EndOfMessage => (b'E', 0, 0),
        }
    }

    pub(super) const fn letter(self) -> u8 {
        self.codes().0
    }
}

/// The result of option negotiation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Negotiated {
    version: u32,
    options: u32,
}

impl Negotiated {
    pub(super) fn offer() -> Vec<u8> {
        [VERSION, ACTIONS, OPTIONS].iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    /// Reads the answer. Behind the numbers, it may name macros that we send anyway.
    pub(super) fn read(data: &[u8]) -> Option<Self> {
        let number = |at| number(data.get(at..)?);
        let (version, options) = (number(0)?, number(8)?);
        (2..=VERSION).contains(&version).then_some(Self { version, options })
    }

    pub(super) fn wants(self, step: Step) -> bool {
        // Version 4 brought this command.
        let is_known = step != Step::Data || self.version >= 4;
        is_known && self.options & step.codes().1 == 0
    }

    pub(super) fn is_answered(self, step: Step) -> bool {
        self.options & step.codes().2 == 0
    }
}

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

/// Writes texts that end with NUL. They contain none.
pub(super) fn texts<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let mut data = Vec::new();
    for text in texts {
        data.extend(text.bytes().filter(|byte| *byte != 0));
        data.push(0);
    }
    data
}

/// The client: its name, kind of address, port and address.
pub(super) fn client(name: Option<&str>, address: SocketAddr) -> Vec<u8> {
    let ip = address.ip().to_canonical();
    let mut data = texts([name.unwrap_or(&format!("[{ip}]"))]);
    data.push(if matches!(ip, IpAddr::V4(_)) { b'4' } else { b'6' });
    data.extend_from_slice(&address.port().to_be_bytes());
    data.extend(texts([&*ip.to_string()]));
    data
}

/// The macros that filters expect before a command, as Sendmail and Postfix send them.
pub(super) fn macros(step: Step, facts: &Facts, recipient: &str) -> Option<Vec<u8>> {
    let domain = |address: &str| AddrSpec::new(address).domain().to_owned();
    let own = |text: &str| text.to_owned();
    let ip = facts.client.ip().to_canonical();
    let macros: Vec<(&str, String)> = match step {
        Step::Connect => vec![
            ("j", own(&facts.host_name)),
            ("{daemon_name}", own(&facts.service_name)),
            ("{daemon_addr}", facts.server.ip().to_canonical().to_string()),
            ("{daemon_port}", facts.server.port().to_string()),
            ("{client_addr}", ip.to_string()),
            ("v", own(concat!("ppswitch ", env!("CARGO_PKG_VERSION")))),
            ("_", format!("{} [{ip}]", facts.client_name.as_deref().unwrap_or("unknown"))),
        ],
        Step::Helo => {
            let tls = facts.tls.as_deref().unwrap_or_default();
            let (version, cipher) = tls.split_once(' ').unwrap_or((tls, ""));
            vec![("{tls_version}", own(version)), ("{cipher}", own(cipher))]
        }
        Step::Mail => {
            let user = facts.user.as_ref();
            vec![
                ("i", own(&facts.id)),
                ("{auth_type}", user.map(|(_, how)| own(how)).unwrap_or_default()),
                ("{auth_authen}", user.map(|(name, _)| own(name)).unwrap_or_default()),
                ("{mail_addr}", own(&facts.sender)),
                ("{mail_host}", domain(&facts.sender)),
                ("{mail_mailer}", own("smtp")),
            ]
        }
        Step::Rcpt => vec![
            ("i", own(&facts.id)),
            ("{rcpt_addr}", own(recipient)),
            ("{rcpt_host}", domain(recipient)),
            ("{rcpt_mailer}", own("smtp")),
        ],
        Step::Data | Step::EndOfHeader | Step::EndOfMessage => vec![("i", own(&facts.id))],
        Step::Field | Step::Body => return None,
    };
    let known = macros.iter().filter(|(_, value)| !value.is_empty());
    let mut data = vec![step.letter()];
    data.extend(texts(known.flat_map(|(name, value)| [*name, value])));
    Some(data)
}

/// The fields of a header, each as the data of a command. Lines of a field are separated by LF.
pub(super) fn header(header: &[u8], negotiated: Negotiated) -> Vec<Vec<u8>> {
    let one = |field: RawField<'_>| {
        let field = field.bytes.trim_ascii_end();
        let colon = memchr_colon(field)?;
        let (name, mut value) = (field[..colon].trim_ascii_end(), &field[colon + 1..]);
        if negotiated.options & LEADING_SPACE == 0 {
            value = value.strip_prefix(b" ").unwrap_or(value);
        }
        let mut data = Vec::with_capacity(field.len() + 2);
        data.extend_from_slice(name);
        data.push(0);
        data.extend(value.iter().filter(|byte| !matches!(byte, 0 | b'\r')));
        data.push(0);
        Some(data)
    };
    fields(header).filter_map(one).collect()
}

fn memchr_colon(field: &[u8]) -> Option<usize> {
    field.iter().position(|byte| *byte == b':')
}

/// A change that a filter sends after the end of a message. `None`: the data is no such change.
pub(super) fn edit(kind: u8, data: &[u8]) -> Option<Edit> {
    let strings = |data: &[u8]| {
        let mut parts =
            data.split(|byte| *byte == 0).map(|part| String::from_utf8_lossy(part).into_owned());
        (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
    };
    let field = |data: &[u8]| Some(strings(data)).filter(|(name, _)| is_name(name));
    Some(match kind {
        b'+' | b'2' => Edit::AddRecipient(bare(&strings(data).0)),
        b'-' => Edit::RemoveRecipient(bare(&strings(data).0)),
        b'e' => Edit::Sender(bare(&strings(data).0)),
        b'q' => Edit::Hold { reason: strings(data).0, score: None, recheck: None },
        b'h' => {
            let (name, value) = field(data)?;
            Edit::InsertField { at: usize::MAX, name, value }
        }
        b'i' => {
            let (name, value) = field(data.get(4..)?)?;
            // Our new `Received`, which the filter has not seen, counts as the first one.
            let at = usize::try_from(number(data)?).ok()?.saturating_sub(1);
            Edit::InsertField { at, name, value }
        }
        b'm' => {
            let (name, value) = field(data.get(4..)?)?;
            let number = usize::try_from(number(data)?).ok()?.max(1);
            Edit::ChangeField { name, number, value: Some(value).filter(|value| !value.is_empty()) }
        }
        _ => return None,
    })
}

fn number(data: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*data.first_chunk()?))
}

/// Whether a text can name a field (RFC 5322 §3.6.8).
fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_sent_as_filters_expect_them() {
        let plain = Negotiated { version: 6, options: 0 };
        let text = b"A: 1\r\nDKIM-Signature:  v=1;\r\n\tb=x\r\nno field\r\nB:2\r\n";
        let sent = header(text, plain);
        assert_eq!(sent, [&b"A\x001\0"[..], b"DKIM-Signature\0 v=1;\n\tb=x\0", b"B\x002\0"]);
        let exact = header(text, Negotiated { version: 6, options: LEADING_SPACE });
        assert_eq!(exact[0], b"A\0 1\0");
    }

    #[test]
    fn changes_are_read() {
        let insert = |index: u8| [&[0, 0, 0, index][..], b"X\0a\0"].concat();
        let (name, value) = ("X".to_owned(), "a".to_owned());
        assert_eq!(
            edit(b'i', &insert(3)),
            Some(Edit::InsertField { at: 2, name: name.clone(), value: value.clone() })
        );
        assert_eq!(
            edit(b'm', &insert(2)),
            Some(Edit::ChangeField { name, number: 2, value: Some(value) })
        );
        assert_eq!(edit(b'+', b"<a@x>\0"), Some(Edit::AddRecipient("a@x".to_owned())));
        for (kind, data) in
            [(b'i', &b"\0\0"[..]), (b'h', b"\0\0"), (b'h', b"a b\0c\0"), (b'z', b"")]
        {
            assert_eq!(edit(kind, data), None);
        }
    }

    #[test]
    fn answers_of_other_versions_are_refused() {
        let answer = |version: u32| [version, 0, 0].map(u32::to_be_bytes).concat();
        assert!(Negotiated::read(&answer(6)).is_some());
        assert!(Negotiated::read(&answer(2)).is_some_and(|old| !old.wants(Step::Data)));
        assert!(Negotiated::read(&answer(7)).is_none() && Negotiated::read(b"\0").is_none());
    }
}
