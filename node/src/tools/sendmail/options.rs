//! The command line of sendmail, as cron, PHP and mail programs write it.

use std::time::Duration;

/// Tasks of the program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Send the message on standard input.
    Send,
    /// Speak SMTP on standard input and output (`-bs`).
    Speak,
    /// List the queue (`-bp`, `mailq`).
    List,
    /// Run the queue, repeatedly if an interval is given (`-q10s`).
    Flush(Option<Duration>),
    /// `newaliases`: the aliases are those of the cluster.
    Nothing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) task: Task,
    /// `-f`: the return path.
    pub(super) sender: Option<String>,
    /// `-F`: the full name in a new `From` field.
    pub(super) name: Option<String>,
    /// `-t`: the header names recipients, too.
    pub(super) reads_recipients: bool,
    /// `-i` or `-oi`: a line with a single dot does not end the message.
    pub(super) ignores_dots: bool,
    pub(super) recipients: Vec<String>,
}

impl Options {
    /// Reads the arguments. `program` is the name by which the program was called.
    pub(super) fn parse(
        program: &str,
        arguments: impl IntoIterator<Item = String>,
    ) -> Result<Self, String> {
        let mut options = Self {
            task: match program {
                "mailq" => Task::List,
                "newaliases" => Task::Nothing,
                _ => Task::Send,
            },
            sender: None,
            name: None,
            reads_recipients: false,
            ignores_dots: false,
            recipients: Vec::new(),
        };
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let Some(option) = argument.strip_prefix('-').filter(|option| !option.is_empty())
            else {
                options.recipients.push(argument);
                continue;
            };
            let (message, rest) = option.split_at(option.chars().next().map_or(0, char::len_utf8));
            // The value may be the next argument.
            let mut value = || match rest {
                "" => arguments.next().ok_or_else(|| format!("-{message} needs a value")),
                rest => Ok(rest.to_owned()),
            };
            match (message, rest) {
                ("-", "") => {
                    options.recipients.extend(arguments);
                    break;
                }
                ("t", "" | "i") => {
                    options.reads_recipients = true;
                    options.ignores_dots |= rest == "i";
                }
                ("i", "") | ("o", "i" | "itrue") => options.ignores_dots = true,
                ("f" | "r", _) => options.sender = Some(value()?),
                ("F", _) => options.name = Some(value()?),
                ("b", "m") => options.task = Task::Send,
                ("b", "s") => options.task = Task::Speak,
                ("b", "p") => options.task = Task::List,
                ("b", "i") => options.task = Task::Nothing,
                ("q", "") => options.task = Task::Flush(None),
                ("q", time) => {
                    let time = humantime::parse_duration(time);
                    let time =
                        time.map_err(|_| format!("-{option}: expected a time like -q10s"))?;
                    options.task = Task::Flush(Some(time.max(Duration::from_secs(1))));
                }
                // About notifications, which the node decides, and the character set.
                ("B" | "N" | "R" | "V", _) => drop(value()?),
                // How to report errors and when to deliver, verbosity, and other legacy options.
                ("o" | "e" | "v" | "m" | "n" | "G" | "U" | "h", _) => {}
                _ => return Err(format!("unknown option -{option}")),
            }
        }
        Ok(options)
    }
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
        assert_eq!((cron.name.as_deref(), cron.ignores_dots), (Some("CronDaemon"), true));
        assert_eq!(cron.recipients, ["root"]);
        // PHP, and mutt.
        let php = parse("-t -i -f www@example.org").unwrap();
        assert_eq!((php.reads_recipients, php.sender.as_deref()), (true, Some("www@example.org")));
        let mutt = parse("-oem -oi -fme@example.org -- -odd@example.org b@example.org").unwrap();
        assert_eq!(mutt.recipients, ["-odd@example.org", "b@example.org"]);
        assert_eq!(parse("-bp").unwrap().task, Task::List);
        assert_eq!(parse("-q30m").unwrap().task, Task::Flush(Some(Duration::from_secs(1_800))));
        for wrong in ["-f", "-bd", "-x", "-qsoon", "-é"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
