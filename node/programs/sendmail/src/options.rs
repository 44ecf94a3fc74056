//! The command line of sendmail, as cron, PHP and mail programs write it.

use std::{fmt::Write as _, path::PathBuf, time::Duration};

use ppsw_base::{
    Ret,
    units::{parse_duration, warn_of_months},
};

use super::compose::Notifications;

/// Options that take a value, which is the rest of their argument or the next one.
const OPTIONS_WITH_VALUE: &str = "ABCFLNORVXbefhopr";

/// Longest envelope identifier after its encoding (RFC 3461 §4.4).
const ENVELOPE_ID_BYTES_MAX: usize = 100;

/// Tasks of the program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Task {
    /// Send the message on standard input.
    #[default]
    Send,
    /// Speak SMTP on standard input and output (`-bs`).
    ServeSmtp,
    /// List the queue (`-bp`, `mailq`).
    ListQueue,
    /// Run the queue, repeatedly if an interval is given (`-q10s`).
    RunQueue(Option<Duration>),
    /// Check the aliases file (`-bi`, `newaliases`).
    CheckAliases,
    /// Show or forget the status of hosts (`-bh`, `-bH`), which is not kept.
    Nothing,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) task: Task,
    /// `-f`: the return path.
    pub(super) sender: Option<String>,
    /// `-F`: the full name in a new `From` field.
    pub(super) full_name: Option<String>,
    /// `-t`: the header names recipients, too.
    pub(super) reads_recipients: bool,
    /// `-i` or `-oi`: a line with a single dot does not end the message.
    pub(super) ignores_dots: bool,
    /// `-G`: the message comes from elsewhere, so its header is not completed.
    pub(super) is_relayed: bool,
    /// `-oA`: another aliases file.
    pub(super) aliases: Option<PathBuf>,
    pub(super) notifications: Notifications,
    /// The arguments that are not options. Each may list several addresses.
    pub(super) recipients: Vec<String>,
    /// Warnings about invalid values, which were ignored.
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UsageError {
    #[error("unknown option -{0}")]
    UnknownOption(char),
    #[error("-{0} needs a value")]
    MissingValue(char),
    #[error("-q{0}: expected a time like -q10s")]
    InvalidInterval(String),
    #[error("-bv is not supported: use `ppswctl route`")]
    VerifyUnsupported,
    #[error("-{letter}{value} is not supported")]
    Unsupported { letter: char, value: String },
}

impl Options {
    /// Reads the arguments. `program` is the name by which the program was called.
    pub(super) fn parse(
        program: &str,
        arguments: impl IntoIterator<Item = String>,
    ) -> Result<Self, String> {
        let task = match program {
            "mailq" => Task::ListQueue,
            "newaliases" => Task::CheckAliases,
            _ => Task::Send,
        };
        let mut options = Self { task, ..Self::default() };
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            match argument.strip_prefix('-') {
                // `--` ends the options.
                Some("-") => options.recipients.extend(arguments.by_ref()),
                Some("") | None => options.recipients.push(argument),
                Some(letters) => options
                    .read_letters(letters, &mut arguments)
                    .map_err(|error| error.to_string())?,
            }
        }
        Ok(options)
    }

    /// Reads an argument that may combine several options, such as `-tif`.
    fn read_letters(
        &mut self,
        letters: &str,
        arguments: &mut impl Iterator<Item = String>,
    ) -> Result<(), UsageError> {
        let mut letters = letters.chars();
        while let Some(letter) = letters.next() {
            match letter {
                't' => self.reads_recipients = true,
                'i' => self.ignores_dots = true,
                'G' => self.is_relayed = true,
                'I' => self.task = Task::CheckAliases,
                'q' => return self.read_queue_run(letters.as_str()),
                // Verbosity, and options that only the original Sendmail needs.
                'c' | 'm' | 'n' | 'U' | 'v' | 'x' => {}
                _ if OPTIONS_WITH_VALUE.contains(letter) => {
                    let value = match letters.as_str() {
                        "" => arguments.next().ok_or(UsageError::MissingValue(letter))?,
                        rest => rest.to_owned(),
                    };
                    return self.read_value(letter, value);
                }
                _ => return Err(UsageError::UnknownOption(letter)),
            }
        }
        Ok(())
    }

    fn read_queue_run(&mut self, value: &str) -> Result<(), UsageError> {
        // `-qRsite` and `-qIid` select messages, but trying all of them does no harm.
        if value.is_empty() || value.starts_with(['R', 'I']) {
            self.task = Task::RunQueue(None);
            return Ok(());
        }
        let interval =
            parse_duration(value).map_err(|_| UsageError::InvalidInterval(value.to_owned()))?;
        warn_of_months(value);
        self.task = Task::RunQueue(Some(interval.max(Duration::from_secs(1))));
        Ok(())
    }

    fn read_value(&mut self, letter: char, value: String) -> Result<(), UsageError> {
        match (letter, value.chars().next()) {
            ('f' | 'r', _) => self.sender = Some(value),
            ('F', _) => self.full_name = Some(value),
            ('o', Some('i')) => self.ignores_dots = true,
            ('o', Some('A')) if value.len() > 1 => self.aliases = Some(value[1..].into()),
            ('b', Some('m')) => self.task = Task::Send,
            ('b', Some('s')) => self.task = Task::ServeSmtp,
            ('b', Some('p')) => self.task = Task::ListQueue,
            ('b', Some('i')) => self.task = Task::CheckAliases,
            ('b', Some('h' | 'H')) => self.task = Task::Nothing,
            ('b', Some('v')) => return Err(UsageError::VerifyUnsupported),
            ('b' | 'X', _) => return Err(UsageError::Unsupported { letter, value }),
            ('N' | 'R' | 'V', _) => {
                if let Err(expected) = self.read_notification(letter, &value) {
                    let warning = format!("ignoring -{letter} {value:?}: expected {expected}");
                    self.warnings.push(warning);
                }
            }
            // The rest configure other mail servers, or say what the node finds out by itself.
            _ => {}
        }
        Ok(())
    }

    /// Reads a request for delivery status notifications (RFC 3461): `-N` sets `NOTIFY`, `-R` sets
    /// `RET`, and `-V` sets `ENVID`. The error says what form the value should have had.
    fn read_notification(&mut self, letter: char, value: &str) -> Result<(), &'static str> {
        let upper = value.to_ascii_uppercase();
        match letter {
            'N' => {
                let words: Vec<_> = upper.split([',', ' ']).filter(|w| !w.is_empty()).collect();
                let are_events =
                    words.iter().all(|word| matches!(*word, "SUCCESS" | "FAILURE" | "DELAY"));
                if words != ["NEVER"] && !are_events {
                    return Err("never, or some of success, failure and delay");
                }
                self.notifications.notify = words.join(",");
            }
            'R' if upper == "HDRS" || upper == "FULL" => {
                self.notifications.ret = Ret::from_flags(upper == "HDRS", upper == "FULL");
            }
            'R' => return Err("hdrs or full"),
            _ => {
                let id = encode_xtext(value);
                if id.len() > ENVELOPE_ID_BYTES_MAX {
                    return Err("at most 100 characters");
                }
                self.notifications.envelope_id = id;
            }
        }
        Ok(())
    }
}

/// Encodes the value of an SMTP parameter (RFC 3461 §4).
fn encode_xtext(value: &str) -> String {
    let mut encoded = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_graphic() && !b"+=".contains(&byte) {
            encoded.push(byte.into());
        } else {
            _ = write!(encoded, "+{byte:02X}");
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        Options::parse("sendmail", line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn usual_command_lines_are_understood() {
        // Debian's cron.
        let cron = parse("-FCronDaemon -i -B8BITMIME -oem root").unwrap();
        assert_eq!((cron.full_name.as_deref(), cron.ignores_dots), (Some("CronDaemon"), true));
        assert_eq!(cron.recipients, ["root"]);
        // PHP, and mutt.
        let php = parse("-t -i -f www@example.org").unwrap();
        assert_eq!((php.reads_recipients, php.sender.as_deref()), (true, Some("www@example.org")));
        let mutt = parse("-oem -oi -fme@example.org -- -odd@example.org b@example.org").unwrap();
        assert_eq!(mutt.recipients, ["-odd@example.org", "b@example.org"]);
        assert_eq!(parse("-bp").unwrap().task, Task::ListQueue);
        assert_eq!(parse("-q30m").unwrap().task, Task::RunQueue(Some(Duration::from_secs(1_800))));
        for wrong in ["-f", "-bd", "-z", "-qsoon", "-é", "-XV"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn options_can_be_combined_and_ignored() {
        let plain = parse("-t -i -f a");
        for line in ["-itfa", "-vtif a", "-ti -r a -h 10 -L tag -Am -O x=y", "-t -o i -e m -fa"] {
            assert_eq!(parse(line), plain, "{line}");
        }
    }

    #[test]
    fn requests_for_notifications_take_the_form_of_smtp() {
        let options = parse("-N success,delay -R hdrs -V a=b -N never,delay").unwrap();
        let Notifications { notify, ret, envelope_id } = options.notifications;
        assert_eq!((&*notify, ret, &*envelope_id), ("SUCCESS,DELAY", Some(Ret::Headers), "a+3Db"));
        assert_eq!(options.warnings.len(), 1);
    }
}
