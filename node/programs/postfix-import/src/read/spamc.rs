//! The command line of a `pipe` service that passes mail through SpamAssassin and back to Postfix.

use super::{master::Service, source::base_name};

/// The options that take a value, with their long names.
const OPTIONS_WITH_VALUE: [(&str, &str); 6] = [
    ("-d", "--dest"),
    ("-p", "--port"),
    ("-U", "--socket"),
    ("-s", "--max-size"),
    ("-t", "--timeout"),
    ("-u", "--username"),
];

/// The arguments of `sendmail` that leave the message and its envelope as they are.
const NEUTRAL_SENDMAIL_ARGUMENTS: [&str; 4] = ["-oi", "-i", "-G", "--"];

/// The options of `spamc`.
#[derive(Debug, Default)]
pub(crate) struct Spamc<'a> {
    /// Host names, separated by commas.
    pub(crate) hosts: Option<&'a str>,
    pub(crate) port: Option<u16>,
    pub(crate) socket: Option<&'a str>,
    pub(crate) bytes_max: Option<u64>,
    pub(crate) seconds_max: Option<u64>,
    pub(crate) user: Option<&'a str>,
    /// Whether a message must not pass unchecked while spamd is down.
    pub(crate) needs_answer: bool,
    /// The options that are not understood, and their values.
    pub(crate) others: Vec<&'a str>,
}

impl<'a> Spamc<'a> {
    /// Returns `None` unless the service runs `spamc`, which gives its output to `sendmail`.
    pub(crate) fn from_service(service: &'a Service) -> Option<Self> {
        let arguments = service.arguments.iter().map(String::as_str);
        let mut words = arguments.skip_while(|word| !word.starts_with("argv="));
        let program = words.next()?.strip_prefix("argv=")?;
        if service.program != "pipe" || base_name(program) != "spamc" {
            return None;
        }
        let mut spamc = Self::default();
        loop {
            match words.next()? {
                "-e" | "--pipe-to" => break,
                "-f" | "-l" | "--log-to-stderr" => {}
                "-x" | "--no-safe-fallback" | "-X" | "--unavailable-tempfail" => {
                    spamc.needs_answer = true;
                }
                word => match split_option_with_value(word) {
                    Some((option, "")) => spamc.set(option, words.next()?),
                    Some((option, value)) => spamc.set(option, value),
                    None => spamc.others.push(word),
                },
            }
        }
        if resubmits(words) { Some(spamc) } else { None }
    }

    fn set(&mut self, option: &'static str, value: &'a str) {
        match option {
            "-d" => self.hosts = Some(value),
            "-U" => self.socket = Some(value),
            "-u" => self.user = Some(value),
            "-p" if let Ok(port) = value.parse() => self.port = Some(port),
            "-s" if let Ok(bytes) = value.parse() => self.bytes_max = Some(bytes),
            "-t" if let Ok(seconds) = value.parse() => self.seconds_max = Some(seconds),
            _ => self.others.extend([option, value]),
        }
    }
}

/// Returns the short name of an option that takes a value, and the value if the word contains it.
fn split_option_with_value(word: &str) -> Option<(&'static str, &str)> {
    let (name, value) = word.split_once('=').unwrap_or((word, ""));
    if let Some((short, _)) = OPTIONS_WITH_VALUE.into_iter().find(|(_, long)| *long == name) {
        return Some((short, value));
    }
    OPTIONS_WITH_VALUE.into_iter().find_map(|(short, _)| Some((short, word.strip_prefix(short)?)))
}

/// Whether a command submits the message again with the same sender and recipients.
fn resubmits<'a>(mut command: impl Iterator<Item = &'a str>) -> bool {
    let program = command.next().map(base_name);
    // The words are joined without blanks, so that `-f ${sender}` and `-f$sender` compare equal.
    let arguments: String =
        command.filter(|word| !NEUTRAL_SENDMAIL_ARGUMENTS.contains(word)).collect();
    matches!(program, Some("sendmail" | "sendmail.postfix"))
        && arguments.replace(['{', '}', '(', ')'], "") == "-f$sender$recipient"
}
