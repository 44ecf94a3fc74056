//! Parses the syntax that the logs of several mail servers share: syslog headers, hosts, addresses.

use std::net::IpAddr;

/// The most words in a syslog header, including the tag `PROGRAM[PROCESS]`.
const HEADER_WORDS_MAX: usize = 8;

/// A line of syslog, the journal or Postfix's postlogd.
pub(super) struct Syslog<'a> {
    pub(super) host: &'a str,
    /// Such as `postfix/submission/smtpd`.
    pub(super) program: &'a str,
    pub(super) process: &'a str,
    pub(super) text: &'a str,
}

impl<'a> Syslog<'a> {
    /// Parses a line in the traditional format, or in that of RFC 5424.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('<')
            && line.split_once('>').is_some_and(|(_, rest)| rest.starts_with("1 "))
        {
            return Self::parse_rfc_5424(line);
        }
        Self::parse_traditional(line)
    }

    /// Parses `TIME HOST PROGRAM[PROCESS]: TEXT`. The process and the text may be missing.
    fn parse_traditional(line: &'a str) -> Option<Self> {
        let (header, text) = match line.split_once(": ") {
            Some(parts) => parts,
            None => (line.strip_suffix(':')?, ""),
        };

        // The number of words in the time varies, so the header is read from its end.
        let mut words = header.rsplit(' ');
        let tag = words.next()?;
        let host = words.next().unwrap_or_default();
        let (program, process) =
            tag.strip_suffix(']').and_then(|tag| tag.split_once('[')).unwrap_or((tag, ""));
        let is_program_name =
            program.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
        if !is_program_name || words.count() >= HEADER_WORDS_MAX - 1 {
            return None;
        }

        Some(Self { host, program, process, text: strip_solaris_prefix(text) })
    }

    /// Parses `<PRI>1 TIME HOST PROGRAM PROCESS MSGID STRUCTURED-DATA TEXT`.
    fn parse_rfc_5424(line: &'a str) -> Option<Self> {
        let mut words = line.splitn(7, ' ').skip(2);
        let host = words.next()?;
        let program = words.next()?;
        let process = words.next()?;
        let rest = words.nth(1)?;
        // The structured data is `-`, or a row of elements in brackets.
        let mut text = rest.strip_prefix('-').unwrap_or(rest);
        while text.starts_with('[') {
            text = split_unquoted(text, b']').1?;
        }
        Some(Self { host, program, process, text: text.trim_start_matches([' ', '\u{feff}']) })
    }
}

/// Removes the `[ID NUMBER PRIORITY] ` that Solaris puts before the text.
fn strip_solaris_prefix(text: &str) -> &str {
    if let Some(rest) = text.strip_prefix("[ID ")
        && let Some((_, message)) = rest.split_once("] ")
    {
        return message;
    }
    text
}

/// A host as `name[address]:port`.
pub(super) struct Host<'a> {
    pub(super) name: &'a str,
    /// `None` if there is something else in the brackets, such as the path of a socket.
    pub(super) address: Option<IpAddr>,
    pub(super) port: Option<u16>,
}

impl<'a> Host<'a> {
    /// Splits a host off the start of a text. Its name and its port may be missing.
    pub(super) fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let (name, rest) = text.split_once('[').filter(|(name, _)| !name.contains(' '))?;
        let (inner, rest) = rest.split_once(']')?;
        // An IPv6 address may end with a zone, as in `fe80::1%eth0`.
        let address = inner.trim_start_matches("IPv6:").split('%').next()?.parse().ok();

        let (port, rest) = split_port(rest);
        Some((Self { name, address, port }, rest))
    }
}

/// Splits `:PORT` off the start of a text. A colon without a port number stays in the text.
fn split_port(text: &str) -> (Option<u16>, &str) {
    let Some(after_colon) = text.strip_prefix(':') else { return (None, text) };
    let digit_count = after_colon.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, rest) = after_colon.split_at(digit_count);
    let Ok(port) = digits.parse::<u16>() else { return (None, text) };
    (Some(port), rest)
}

/// Splits a text at the first `delimiter` outside quotes. Without one, the second part is `None`.
pub(super) fn split_unquoted(text: &str, delimiter: u8) -> (&str, Option<&str>) {
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_quoted => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            _ if byte == delimiter && !is_quoted => return (&text[..at], Some(&text[at + 1..])),
            _ => {}
        }
    }
    (text, None)
}

/// Reads `PREFIX<address>` at the start of a text, and returns the address and the rest.
pub(super) fn split_bracketed<'a>(text: &'a str, prefix: &str) -> Option<(&'a str, &'a str)> {
    let text = text.strip_prefix(prefix)?.strip_prefix('<')?;
    match split_unquoted(text, b'>') {
        (address, Some(rest)) => Some((address, rest)),
        // A quotation mark is not closed.
        (_, None) => text.split_once('>'),
    }
}
