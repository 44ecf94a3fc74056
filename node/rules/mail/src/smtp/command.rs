//! Parses command lines (RFC 5321 §4.1).
//!
//! [`parse`] chooses the command by its verb, and checks the syntax of its arguments and ESMTP
//! parameters. Whether the command is allowed at that point is for the session to decide.
//!
//! [`parse_qualifying`], [`parse_sloppy`] and [`parse_odd_hello`] accept common mistakes. They are
//! for clients that the policy treats leniently.

use super::{
    address::{
        DOMAIN_BYTES_MAX, Path, PathError, is_domain, is_literal, parse_bare_path, parse_path,
        qualified_path,
    },
    repair::repair_path,
    reply::{self, Reply},
};

/// Longest ENVID (RFC 3461 §4.4).
const ENVELOPE_ID_BYTES_MAX: usize = 100;

/// Longest ORCPT (RFC 3461 §4.2).
const ORIGINAL_RECIPIENT_BYTES_MAX: usize = 500;

/// Longest value of AUTH in MAIL. Encoded characters of an address take three octets each (RFC 4954
/// §3 allows 500).
const AUTH_SENDER_BYTES_MAX: usize = 500;

/// The most digits of a size (RFC 1870).
const SIZE_DIGITS_MAX: usize = 20;

/// A parsed command line.
///
/// The parser never returns `Xforward`. `Dialogue::parse` in `ppsw_policy` recognises that command
/// itself, because only a content filter that hands mail back to us may send it.
#[derive(Debug, PartialEq, Eq)]
pub enum Command<'a> {
    Auth { mechanism: &'a str, initial: Option<&'a str> },
    Bdat { size: u64, last: bool },
    Data,
    Ehlo(&'a str),
    Helo(&'a str),
    Help,
    Mail { sender: Path, parameters: MailParameters },
    Noop,
    Quit,
    Rcpt { recipient: Path, parameters: RcptParameters },
    Rset,
    StartTls,
    Vrfy,
    Xforward,
}

/// Parameters of MAIL. The session decides whether each is allowed.
///
/// An optional field is `None` if the client has not sent that parameter.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MailParameters {
    /// The announced size of the message in bytes (RFC 1870).
    pub size: Option<u64>,
    /// Whether BODY is 8BITMIME rather than 7BIT (RFC 6152).
    pub eight_bit: Option<bool>,
    /// Whether addresses and header fields may contain UTF-8 (RFC 6531).
    pub smtputf8: bool,
    /// Whether the message may be relayed only over TLS (RFC 8689 §2).
    pub requires_tls: bool,
    /// The client takes a reply for each recipient after the content (draft-hall-prdr-00).
    pub prdr: bool,
    /// The original submitter, still encoded as xtext (RFC 4954 §5).
    pub auth: Option<String>,
    /// Whether RET is HDRS rather than FULL (RFC 3461 §4.3).
    pub return_headers_only: Option<bool>,
    /// The value of ENVID, still encoded as xtext (RFC 3461 §4.4).
    pub envelope_id: Option<String>,
    /// The client gave the address without its domain.
    pub was_bare: bool,
}

/// Parameters of RCPT.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RcptParameters {
    /// The events to notify the sender of, in upper case (RFC 3461 §4.1).
    pub notify: Option<String>,
    /// The original recipient from ORCPT, as `type;xtext` (RFC 3461 §4.2).
    pub original: Option<String>,
    /// The client gave the address without its domain.
    pub was_bare: bool,
}

/// The reason why a line is not a valid command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("Unknown command")]
    Unknown,
    /// HTTP and the like. An attacker may have made a browser send it to us.
    #[error("This is an SMTP server")]
    OtherProtocol,
    #[error("Command contains control characters")]
    Control,
    #[error("Command is not UTF-8")]
    NotUtf8,
    #[error("{0} is not implemented here")]
    NotImplemented(&'static str),
    #[error("Syntax: {0}")]
    Syntax(&'static str),
    #[error("Invalid domain name or address literal after {0}")]
    HelloName(&'static str),
    #[error("{0}")]
    Sender(PathError),
    #[error("{0}")]
    Recipient(PathError),
    #[error("{0} parameter is not supported")]
    UnknownParameter(&'static str),
    #[error("Bad value of parameter {0}")]
    BadParameter(&'static str),
    #[error("Parameter {0} given twice")]
    RepeatedParameter(&'static str),
}

impl CommandError {
    /// Returns the reply to this error.
    pub fn reply(&self) -> Reply {
        let text = self.to_string();
        match self {
            Self::Unknown => Reply::new(500, reply::BAD_COMMAND, text),
            Self::OtherProtocol => Reply::new(500, reply::BAD_COMMAND, text).closing(),
            Self::Control | Self::NotUtf8 => Reply::new(500, reply::SYNTAX, text),
            Self::NotImplemented(_) => Reply::new(502, reply::BAD_COMMAND, text),
            Self::Syntax(_) | Self::HelloName(_) => Reply::new(501, reply::SYNTAX, text),
            Self::Sender(_) => Reply::new(501, reply::BAD_SENDER, text),
            Self::Recipient(_) => Reply::new(501, reply::BAD_RECIPIENT, text),
            Self::UnknownParameter(_) => Reply::new(555, reply::BAD_PARAMETER, text),
            Self::BadParameter(_) | Self::RepeatedParameter(_) => {
                Reply::new(501, reply::BAD_PARAMETER, text)
            }
        }
    }
}

/// Verbs that have their own label in metrics.
pub const VERBS: [&str; 16] = [
    "AUTH", "BDAT", "DATA", "EHLO", "EXPN", "HELO", "HELP", "MAIL", "NOOP", "QUIT", "RCPT", "RSET",
    "STARTTLS", "VRFY", "ETRN", "TURN",
];

/// Returns the verb of a line as a metric label. The set of labels is fixed, so clients cannot add
/// metrics.
pub fn verb(line: &[u8]) -> &'static str {
    let end = memchr::memchr2(b' ', b'\t', line).unwrap_or(line.len());
    VERBS
        .iter()
        .find(|v| v.as_bytes().eq_ignore_ascii_case(&line[..end]))
        .copied()
        .unwrap_or("other")
}

/// Returns the number of bytes that follow the line if it is a BDAT command.
pub fn chunk_size(line: &[u8]) -> Option<u64> {
    match parse(line, false) {
        Ok(Command::Bdat { size, .. }) => Some(size),
        _ => None,
    }
}

/// Parses a line without its line end. With `is_lenient`, angle brackets are optional, a domain
/// may end with a dot, and words after the name in EHLO or HELO are ignored.
pub fn parse(line: &[u8], is_lenient: bool) -> Result<Command<'_>, CommandError> {
    parse_qualifying(line, is_lenient, None)
}

/// Like [`parse`], but addresses without a domain get `domain` if there is one.
pub fn parse_qualifying<'a>(
    line: &'a [u8],
    is_lenient: bool,
    domain: Option<&str>,
) -> Result<Command<'a>, CommandError> {
    let CommandLine { name, rest } = split_line(line)?;
    let path_parser = PathParser { is_lenient, domain };
    let hello_name = match rest.split_once([' ', '\t']) {
        Some((first_word, _)) if is_lenient => first_word,
        _ => rest,
    };

    match name.to_ascii_uppercase().as_str() {
        "AUTH" => parse_auth(rest),
        "BDAT" => parse_bdat(rest),
        "DATA" => without_arguments(Command::Data, "DATA", rest),
        "EHLO" => Ok(Command::Ehlo(check_hello_name(hello_name, "EHLO")?)),
        "HELO" => Ok(Command::Helo(check_hello_name(hello_name, "HELO")?)),
        "HELP" => Ok(Command::Help),
        "MAIL" => parse_mail(rest, path_parser),
        "NOOP" => Ok(Command::Noop),
        "QUIT" => without_arguments(Command::Quit, "QUIT", rest),
        "RCPT" => parse_rcpt(rest, path_parser),
        "RSET" => without_arguments(Command::Rset, "RSET", rest),
        "STARTTLS" => without_arguments(Command::StartTls, "STARTTLS", rest),
        "VRFY" if rest.is_empty() => Err(CommandError::Syntax("VRFY user or address")),
        "VRFY" => Ok(Command::Vrfy),
        "EXPN" => Err(CommandError::NotImplemented("EXPN")),
        "ETRN" => Err(CommandError::NotImplemented("ETRN")),
        "TURN" => Err(CommandError::NotImplemented("TURN")),
        "GET" | "POST" | "PUT" | "HEAD" | "OPTIONS" | "CONNECT" | "DELETE" | "PATCH" => {
            Err(CommandError::OtherProtocol)
        }
        _ => Err(CommandError::Unknown),
    }
}

struct CommandLine<'a> {
    /// The verb, as the client has written it.
    name: &'a str,
    /// The arguments, without the blanks around them.
    rest: &'a str,
}

/// Checks the characters of a line, and splits it after its verb.
fn split_line(line: &[u8]) -> Result<CommandLine<'_>, CommandError> {
    if has_control_characters(line) {
        return Err(CommandError::Control);
    }
    let line = str::from_utf8(line).map_err(|_| CommandError::NotUtf8)?;
    let line = line.trim_end_matches([' ', '\t']);
    let (name, rest) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let rest = rest.trim_start_matches([' ', '\t']);
    Ok(CommandLine { name, rest })
}

fn has_control_characters(line: &[u8]) -> bool {
    line.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t')
}

/// Returns a command that takes no arguments, unless it was given some.
fn without_arguments<'a>(
    command: Command<'a>,
    verb: &'static str,
    arguments: &str,
) -> Result<Command<'a>, CommandError> {
    if arguments.is_empty() { Ok(command) } else { Err(CommandError::Syntax(verb)) }
}

/// Parses MAIL or RCPT after repairing its path. An address without a domain gets `domain`.
///
/// The repair accepts paths that Postfix accepts too. For example, `<Dora <d@h.example>>` and
/// `<d@h.example (Dora)>` both become `<d@h.example>`. Returns `None` for any other command, and
/// for a line that is still invalid after the repair.
pub fn parse_sloppy(line: &[u8], domain: Option<&str>) -> Option<Command<'static>> {
    if has_control_characters(line) {
        return None;
    }
    let (_, rest) = str::from_utf8(line).ok()?.split_once([' ', '\t'])?;
    let path_parser = PathParser { is_lenient: true, domain };
    match verb(line) {
        "MAIL" => {
            let path = repair_path(after_keyword(rest.trim(), "FROM")?)?;
            parse_mail(&format!("FROM:{path}"), path_parser).ok()
        }
        "RCPT" => {
            let path = repair_path(after_keyword(rest.trim(), "TO")?)?;
            parse_rcpt(&format!("TO:{path}"), path_parser).ok()
        }
        _ => None,
    }
}

/// Checks the name in EHLO or HELO. It accepts the characters of host names and literals, even in
/// odd forms such as `a..b`, so that the policy can decide about them. The name goes into the
/// `Received` field, so characters that need quoting there are refused.
fn check_hello_name<'a>(text: &'a str, verb: &'static str) -> Result<&'a str, CommandError> {
    if text.is_empty() {
        let syntax = if verb == "EHLO" { "EHLO hostname" } else { "HELO hostname" };
        return Err(CommandError::Syntax(syntax));
    }
    if text.len() > DOMAIN_BYTES_MAX {
        return Err(CommandError::HelloName(verb));
    }

    let is_safe = if text.starts_with('[') {
        is_literal(text) || is_loose_literal(text)
    } else {
        text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c) || !c.is_ascii())
    };
    // RFC 6531 §3.7.1 requires an international name to be sent in its ASCII form (`xn--…`). We
    // tolerate UTF-8 as well, but only if the name is a valid domain.
    if is_safe && (text.is_ascii() || is_domain(text)) {
        Ok(text)
    } else {
        Err(CommandError::HelloName(verb))
    }
}

/// Parses EHLO or HELO without checking the name, which becomes `unknown` if it is missing.
///
/// The name may contain characters that are unsafe in a `Received` field, so the caller must pass
/// it through [`defused_name`]. Returns `None` for any other command, and for a line with control
/// characters.
pub fn parse_odd_hello(line: &[u8]) -> Option<Command<'_>> {
    if has_control_characters(line) {
        return None;
    }
    let text = line.utf8_chunks().next()?.valid();
    let name = text.split_ascii_whitespace().nth(1).unwrap_or("unknown");
    match verb(line) {
        "EHLO" => Some(Command::Ehlo(name)),
        "HELO" => Some(Command::Helo(name)),
        _ => None,
    }
}

/// Makes the name in a greeting safe for header fields and logs. As in Postfix, question marks
/// replace the unsafe characters, so that rules still see an invalid name.
pub fn defused_name(name: &str) -> String {
    if check_hello_name(name, "HELO").is_ok() {
        return name.to_owned();
    }
    name.chars()
        .take(DOMAIN_BYTES_MAX)
        .map(|c| if c.is_ascii_alphanumeric() || "-_.*~^".contains(c) { c } else { '?' })
        .collect()
}

/// Accepts an IPv6 literal without its tag, as in `[2001:db8::1]`: it is wrong but common.
fn is_loose_literal(text: &str) -> bool {
    text.strip_prefix('[')
        .and_then(|t| t.strip_suffix(']'))
        .is_some_and(|t| t.parse::<std::net::IpAddr>().is_ok())
}

fn parse_auth(rest: &str) -> Result<Command<'_>, CommandError> {
    const SYNTAX: CommandError = CommandError::Syntax("AUTH mechanism [initial-response]");
    let mut words = rest.split_ascii_whitespace();
    let mechanism = words.next().ok_or(SYNTAX)?;
    let initial = words.next();
    if words.next().is_some() {
        return Err(SYNTAX);
    }
    Ok(Command::Auth { mechanism, initial })
}

fn parse_bdat(rest: &str) -> Result<Command<'_>, CommandError> {
    let syntax = CommandError::Syntax("BDAT chunk-size [LAST]");
    let (size, last) = rest.split_once(' ').unwrap_or((rest, ""));
    let last = match last.trim_start() {
        "" => false,
        last if last.eq_ignore_ascii_case("LAST") => true,
        _ => return Err(syntax),
    };
    match parse_size(size) {
        Some(size) => Ok(Command::Bdat { size, last }),
        None => Err(syntax),
    }
}

/// Parses digits. Numbers that are too large become `u64::MAX`, which exceeds every size limit.
fn parse_size(text: &str) -> Option<u64> {
    if text.is_empty() || text.len() > SIZE_DIGITS_MAX || !text.bytes().all(|b| b.is_ascii_digit())
    {
        return None;
    }
    Some(text.parse().unwrap_or(u64::MAX))
}

/// Strips `FROM:` or `TO:`. Blanks after the colon are wrong but common.
fn after_keyword<'a>(rest: &'a str, keyword: &str) -> Option<&'a str> {
    let (word, path) = rest.split_at_checked(keyword.len())?;
    if !word.eq_ignore_ascii_case(keyword) {
        return None;
    }
    Some(path.trim_start().strip_prefix(':')?.trim_start())
}

/// Splits parameters into keyword (upper case) and value.
fn split_parameters(rest: &str) -> impl Iterator<Item = (String, Option<&str>)> {
    rest.split_ascii_whitespace().map(|word| match word.split_once('=') {
        Some((key, value)) => (key.to_ascii_uppercase(), Some(value)),
        None => (word.to_ascii_uppercase(), None),
    })
}

/// Stores the value of a parameter, which may be given only once. `None` stands for a bad value.
fn set_once<T>(
    slot: &mut Option<T>,
    value: Option<T>,
    name: &'static str,
) -> Result<(), CommandError> {
    if slot.is_some() {
        return Err(CommandError::RepeatedParameter(name));
    }
    *slot = Some(value.ok_or(CommandError::BadParameter(name))?);
    Ok(())
}

/// Records a parameter that only informs. It never costs the message, so a value that cannot be
/// repaired is ignored, and so is a repetition.
fn inform(slot: &mut Option<String>, value: Option<String>) {
    *slot = slot.take().or(value);
}

/// Records a parameter that takes no value. It is bad if it has one, or if it is repeated.
const fn set_flag(
    flag: &mut bool,
    value: Option<&str>,
    name: &'static str,
) -> Result<(), CommandError> {
    if value.is_some() || *flag {
        return Err(CommandError::BadParameter(name));
    }
    *flag = true;
    Ok(())
}

/// The forms of addresses that a client may use.
#[derive(Clone, Copy)]
struct PathParser<'a> {
    /// Whether angle brackets are optional, and a domain may end with a dot.
    is_lenient: bool,
    /// The domain that is added to an address without one.
    domain: Option<&'a str>,
}

struct ParsedPath<'a> {
    path: Path,
    /// The text after the path.
    rest: &'a str,
    /// The client gave the address without its domain.
    was_bare: bool,
}

impl PathParser<'_> {
    fn parse(self, text: &str) -> Result<ParsedPath<'_>, PathError> {
        let path = if self.is_lenient { parse_bare_path(text) } else { parse_path(text) };
        // "Bare" has two meanings here: `parse_bare_path` accepts a path without angle brackets,
        // whereas `was_bare` says that the domain was missing. `<Postmaster>` is the only address
        // that parses without a domain, so it needs its own pattern. The flag lets restrictions
        // such as `reject_non_fqdn_sender` see the omission even after we have added a domain.
        let was_bare = matches!(path, Err(PathError::NoDomain) | Ok((Path::Postmaster, _)));
        let (path, rest) = match self.domain {
            Some(domain) if was_bare => qualified_path(text, domain)?,
            _ => path?,
        };
        Ok(ParsedPath { path, rest, was_bare })
    }
}

fn parse_mail(rest: &str, path_parser: PathParser<'_>) -> Result<Command<'static>, CommandError> {
    const SYNTAX: CommandError = CommandError::Syntax("MAIL FROM:<reverse-path> [parameters]");
    let path = after_keyword(rest, "FROM").ok_or(SYNTAX)?;
    let ParsedPath { path: sender, rest, was_bare } =
        path_parser.parse(path).map_err(CommandError::Sender)?;
    // `<Postmaster>` may lack its domain only as a recipient (RFC 5321 §4.1.1.3).
    if sender == Path::Postmaster {
        return Err(CommandError::Sender(PathError::NoDomain));
    }
    if !(rest.is_empty() || rest.starts_with(' ')) {
        return Err(SYNTAX);
    }
    Ok(Command::Mail { sender, parameters: parse_mail_parameters(rest, was_bare)? })
}

fn parse_mail_parameters(rest: &str, was_bare: bool) -> Result<MailParameters, CommandError> {
    let mut parsed = MailParameters { was_bare, ..MailParameters::default() };
    for (key, value) in split_parameters(rest) {
        match key.as_str() {
            "SIZE" => set_once(&mut parsed.size, value.and_then(parse_size), "SIZE")?,
            "BODY" => set_once(&mut parsed.eight_bit, value.and_then(parse_body_type), "BODY")?,
            "SMTPUTF8" if value.is_none() && parsed.smtputf8 => {
                return Err(CommandError::RepeatedParameter("SMTPUTF8"));
            }
            "SMTPUTF8" => set_flag(&mut parsed.smtputf8, value, "SMTPUTF8")?,
            "REQUIRETLS" => set_flag(&mut parsed.requires_tls, value, "REQUIRETLS")?,
            "PRDR" => set_flag(&mut parsed.prdr, value, "PRDR")?,
            "AUTH" => {
                let value = value.and_then(|v| parse_xtext(v, AUTH_SENDER_BYTES_MAX));
                inform(&mut parsed.auth, value);
            }
            "RET" => set_once(&mut parsed.return_headers_only, value.and_then(parse_ret), "RET")?,
            "ENVID" => {
                let value = value.and_then(|v| parse_xtext(v, ENVELOPE_ID_BYTES_MAX));
                inform(&mut parsed.envelope_id, value);
            }
            _ => return Err(CommandError::UnknownParameter("MAIL")),
        }
    }
    Ok(parsed)
}

/// Parses BODY, and returns whether it is 8-bit. BINARYMIME is not advertised (RFC 3030 §3), so it
/// is refused like any unknown value.
fn parse_body_type(value: &str) -> Option<bool> {
    match value.to_ascii_uppercase().as_str() {
        "7BIT" => Some(false),
        "8BITMIME" => Some(true),
        _ => None,
    }
}

/// Parses RET, and returns whether it asks for the header only.
fn parse_ret(value: &str) -> Option<bool> {
    match value.to_ascii_uppercase().as_str() {
        "FULL" => Some(false),
        "HDRS" => Some(true),
        _ => None,
    }
}

/// Returns valid xtext (RFC 3461 §4), in which any byte that the client should have encoded is.
///
/// Xtext is printable ASCII in which `+`, `=` and all other bytes are written as `+` and two hex
/// digits. For example, `a+b@example.org` is sent as `a+2Bb@example.org`.
fn parse_xtext(value: &str, bytes_max: usize) -> Option<String> {
    let mut repaired = String::with_capacity(value.len());
    let mut rest = value.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        if byte == b'+'
            && let Some((digits, after_digits)) = after.split_first_chunk::<2>()
            && digits.iter().all(u8::is_ascii_hexdigit)
        {
            // Some gateways write the digits in lower case, which the next hop might refuse.
            repaired.push('+');
            repaired.extend(digits.map(|digit| char::from(digit.to_ascii_uppercase())));
            rest = after_digits;
        } else if byte.is_ascii_graphic() && !matches!(byte, b'+' | b'=') {
            repaired.push(char::from(byte));
        } else {
            repaired.push_str(&format!("+{byte:02X}"));
        }
    }
    (1..=bytes_max).contains(&repaired.len()).then_some(repaired)
}

fn parse_rcpt(rest: &str, path_parser: PathParser<'_>) -> Result<Command<'static>, CommandError> {
    const SYNTAX: CommandError = CommandError::Syntax("RCPT TO:<forward-path> [parameters]");
    let path = after_keyword(rest, "TO").ok_or(SYNTAX)?;
    let ParsedPath { path: recipient, rest, was_bare } =
        path_parser.parse(path).map_err(CommandError::Recipient)?;
    // The empty path `<>` is valid only as a sender. Parameters must be separated from the path by
    // a space, so `<a@b.example>NOTIFY=NEVER` is an error too.
    if recipient == Path::Null || !(rest.is_empty() || rest.starts_with(' ')) {
        return Err(SYNTAX);
    }
    Ok(Command::Rcpt { recipient, parameters: parse_rcpt_parameters(rest, was_bare)? })
}

fn parse_rcpt_parameters(rest: &str, was_bare: bool) -> Result<RcptParameters, CommandError> {
    let mut parsed = RcptParameters { was_bare, ..RcptParameters::default() };
    for (key, value) in split_parameters(rest) {
        match key.as_str() {
            "NOTIFY" => set_once(&mut parsed.notify, value.and_then(parse_notify), "NOTIFY")?,
            "ORCPT" => inform(&mut parsed.original, value.and_then(parse_orcpt)),
            _ => return Err(CommandError::UnknownParameter("RCPT")),
        }
    }
    Ok(parsed)
}

/// Validates NOTIFY, and returns it in upper case.
fn parse_notify(value: &str) -> Option<String> {
    let value = value.to_ascii_uppercase();
    let mut words = value.split(',');
    let is_valid =
        value == "NEVER" || words.all(|word| ["SUCCESS", "FAILURE", "DELAY"].contains(&word));
    if is_valid { Some(value) } else { None }
}

/// Validates ORCPT, which has the form `type;address`.
fn parse_orcpt(value: &str) -> Option<String> {
    let (kind, address) = value.split_once(';')?;
    let is_valid_kind =
        !kind.is_empty() && kind.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if !is_valid_kind {
        return None;
    }
    let address = parse_xtext(address, ORIGINAL_RECIPIENT_BYTES_MAX.checked_sub(kind.len() + 1)?)?;
    Some(format!("{kind};{address}"))
}

#[cfg(test)]
#[path = "command_tests.rs"]
mod tests;
