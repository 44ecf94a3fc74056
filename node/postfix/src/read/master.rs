//! The services of `master.cf`.

use super::{
    parameters::Settings,
    text::{logical_lines, split_outside_braces, unbraced},
};
use crate::report::{Origin, Report};

/// The services of a new installation that receive or deliver mail.
pub(crate) const STOCK: &str = "\
smtp inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
lmtp unix - - y - - lmtp
local unix - n n - - local
virtual unix - n n - - virtual
error unix - - y - - error
retry unix - - y - - error
discard unix - - y - - discard
";

#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    /// `inet`, `unix`, `pass` or another way in which it is reached.
    pub(crate) kind: String,
    pub(crate) program: String,
    pub(crate) overrides: Settings,
    /// The arguments after the options.
    pub(crate) arguments: Vec<String>,
    pub(crate) origin: Origin,
}

pub(crate) fn services(file: &str, text: &str, report: &Report) -> Vec<Service> {
    let mut services: Vec<Service> = Vec::new();
    let physical: Vec<&str> = text.lines().collect();
    for line in logical_lines(text).iter().filter(|line| !line.is_comment()) {
        let origin = Origin::new(file, line.number);
        let fields = split_outside_braces(&line.text, char::is_whitespace);
        let [name, kind, _, _, _, _, _, program, rest @ ..] = &fields[..] else {
            let what = format!("expected a service with eight fields, found {:?}", line.text);
            report.attention(&origin, &what, "Correct the line, and import again.");
            continue;
        };
        let (mut overrides, mut arguments) = (Settings::default(), Vec::new());
        let mut rest = rest.iter().copied();
        while let Some(word) = rest.next() {
            match word.strip_prefix("-o").filter(|_| arguments.is_empty()) {
                Some(joined) => {
                    let option = if joined.is_empty() { rest.next().unwrap_or("") } else { joined };
                    let option = unbraced(option);
                    let origin = Origin::new(file, line_of(option, &physical, line.number));
                    overrides.assign(option, origin, report);
                }
                None if arguments.is_empty() && word.starts_with('-') => {}
                None => arguments.push(unbraced(word).to_owned()),
            }
        }
        let [name, kind, program] = [name, kind, program].map(|field| (*field).to_owned());
        if let Some(at) = services.iter().position(|old| old.name == name && old.kind == kind) {
            let what = format!("the service {name} is defined again in {origin}");
            report.note(
                &services.remove(at).origin,
                &what,
                "The later one is used, as in Postfix.",
            );
        }
        services.push(Service { name, kind, program, overrides, arguments, origin });
    }
    services
}

/// Finds the physical line of an option of the service that begins in the line `first`.
fn line_of(option: &str, physical: &[&str], first: usize) -> usize {
    let name = option.split(['=', ' ']).next().unwrap_or(option);
    let has = |line: &&str| !line.trim_start().starts_with('#') && line.contains(name);
    first + physical.iter().skip(first - 1).position(has).unwrap_or(0)
}

/// Parses the name or the number of a port.
pub(crate) fn port_number(port: &str) -> Option<u16> {
    match port {
        "lmtp" => Some(24),
        "smtp" => Some(25),
        "submission" => Some(587),
        "submissions" | "smtps" => Some(465),
        number => number.parse().ok(),
    }
}
