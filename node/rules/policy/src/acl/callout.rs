//! The options of callouts. A callout verifies an address by connecting to its mail server, and
//! sending `MAIL` and `RCPT` without a message.

use std::time::Duration;

use kdl::KdlEntry;
use ppsw_mail::message::date::parse_exim_time;

use crate::language::{compiler::Compiler, source::text};

/// The options that are suggested after an unknown one. The times in them are only examples.
const CALLOUT_WORDS: [&str; 8] = [
    "use-sender",
    "use-postmaster",
    "defer-ok",
    "no-cache",
    "random",
    "4m",
    "connect=30s",
    "maxwait=4m",
];

/// Default timeout for each command of a callout, as in Exim.
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The options that a rule gives for a callout (`callout="…"`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CalloutOptions {
    pub reverse_path: ReversePath,
    /// Treat a temporary failure as success.
    pub defer_ok: bool,
    /// Do not read or write the cache of callouts.
    pub no_cache: bool,
    /// First ask for a random local part. A host that accepts it accepts every address, so its
    /// answer about the real one means nothing.
    pub random: bool,
    /// Timeout for each command.
    pub command_timeout: Duration,
    /// Timeout for connecting. Default: `command_timeout`.
    pub connect_timeout: Option<Duration>,
    /// Timeout for all hosts together. Default: four times `command_timeout`.
    pub maxwait: Option<Duration>,
}

impl Default for CalloutOptions {
    fn default() -> Self {
        Self {
            reverse_path: ReversePath::Null,
            defer_ok: false,
            no_cache: false,
            random: false,
            command_timeout: DEFAULT_COMMAND_TIMEOUT,
            connect_timeout: None,
            maxwait: None,
        }
    }
}

/// The reverse-path that a callout uses in `MAIL FROM`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReversePath {
    /// `<>`.
    #[default]
    Null,
    /// The sender of the message.
    Sender,
    /// The postmaster of `qualify_domain`.
    Postmaster,
}

/// Compiles the value of the option `callout`.
pub(super) fn compile(
    entry: &KdlEntry,
    is_for_sender: bool,
    compiler: &mut Compiler<'_>,
) -> Option<CalloutOptions> {
    let words = text(entry, "options of the callout", &mut compiler.errors)?;
    let mut options = CalloutOptions::default();
    for word in words.split_whitespace() {
        apply_option(word, &mut options, entry.span(), compiler);
    }
    if is_for_sender && options.reverse_path == ReversePath::Sender {
        let what = "sender callouts always use <>, because two servers could otherwise call each other in a loop";
        compiler.errors.at(entry.span(), what);
    }
    Some(options)
}

/// Sets one option of a callout.
fn apply_option(
    word: &str,
    options: &mut CalloutOptions,
    span: miette::SourceSpan,
    compiler: &mut Compiler<'_>,
) {
    match (word, word.split_once('=')) {
        ("use-sender", _) => options.reverse_path = ReversePath::Sender,
        ("use-postmaster", _) => options.reverse_path = ReversePath::Postmaster,
        ("defer-ok", _) => options.defer_ok = true,
        ("no-cache", _) => options.no_cache = true,
        ("random", _) => options.random = true,
        (_, Some(("connect", text))) if parse_timeout(text).is_some() => {
            options.connect_timeout = parse_timeout(text)
        }
        (_, Some(("maxwait", text))) if parse_timeout(text).is_some() => {
            options.maxwait = parse_timeout(text)
        }
        (text, None) if parse_timeout(text).is_some() => {
            options.command_timeout = parse_timeout(text).unwrap_or(options.command_timeout);
        }
        _ => compiler.errors.unknown(span, "option of a callout", word, CALLOUT_WORDS),
    }
}

fn parse_timeout(text: &str) -> Option<Duration> {
    parse_exim_time(text).filter(|time| !time.is_zero())
}

/// Names of the options of callouts.
/// The result of a callout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Yes,
    /// Refused permanently, with the reply of the host.
    No(String),
    /// A temporary failure, with its reason.
    Later(String),
}

#[cfg(test)]
pub(crate) fn callout_words() -> impl Iterator<Item = &'static str> {
    let names = CALLOUT_WORDS.into_iter().map(|word| word.split('=').next().unwrap_or(word));
    names.filter(|name| parse_exim_time(name).is_none())
}
