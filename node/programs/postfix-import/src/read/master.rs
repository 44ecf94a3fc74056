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

/// The well-known ports of the services `smtp`, `submission` and `submissions`.
pub(crate) const SMTP_PORT: u16 = 25;
pub(crate) const SUBMISSION_PORT: u16 = 587;
pub(crate) const SUBMISSIONS_PORT: u16 = 465;
pub(crate) const USUAL_PORTS: [u16; 3] = [SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT];

/// One logical line of `master.cf`.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    /// `inet`, `unix`, `pass` or another way in which it is reached.
    pub(crate) kind: String,
    pub(crate) program: String,
    /// The `-o` options, which override `main.cf` for this service.
    pub(crate) overrides: Settings,
    /// The arguments after the options.
    pub(crate) arguments: Vec<String>,
    pub(crate) origin: Origin,
}

impl Service {
    /// Splits the name of an `inet` service. The host is empty if the name is only a port.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        self.name.rsplit_once(':').unwrap_or(("", &self.name))
    }

    /// Whether this service delivers mail over SMTP or LMTP.
    pub(crate) fn is_client(&self) -> bool {
        matches!(self.program.as_str(), "smtp" | "lmtp")
    }
}

/// Parses `master.cf`. Malformed lines are reported and skipped.
pub(crate) fn services(file: &str, text: &str, report: &Report) -> Vec<Service> {
    let mut services: Vec<Service> = Vec::new();
    let physical_lines: Vec<&str> = text.lines().collect();
    for line in logical_lines(text).iter().filter(|line| !line.is_comment()) {
        let origin = Origin::new(file, line.number);
        let fields = split_outside_braces(&line.text, char::is_whitespace);
        // The skipped columns are private, unpriv, chroot, wakeup and maxproc.
        let [name, kind, _, _, _, _, _, program, rest @ ..] = &fields[..] else {
            let what = format!("expected a service with eight fields, found {:?}", line.text);
            report.attention(&origin, &what, "Correct the line, and import again.");
            continue;
        };

        // The options end at the first word without a hyphen. Only `-o name=value` is kept.
        let mut overrides = Settings::default();
        let mut arguments = Vec::new();
        let mut rest = rest.iter().copied();
        while let Some(word) = rest.next() {
            if !arguments.is_empty() || !word.starts_with('-') {
                arguments.push(unbraced(word).to_owned());
            } else if let Some(attached) = word.strip_prefix("-o") {
                let option = if attached.is_empty() { rest.next().unwrap_or("") } else { attached };
                let option = unbraced(option);
                let origin =
                    Origin::new(file, line_number_of_option(option, &physical_lines, line.number));
                overrides.assign(option, origin, report);
            }
        }

        let [name, kind, program] = [name, kind, program].map(|field| (*field).to_owned());
        if let Some(at) = services.iter().position(|old| old.name == name && old.kind == kind) {
            let what = format!("the service {name} is defined again in {origin}");
            let replaced = services.remove(at);
            report.note(&replaced.origin, &what, "The later one is used, as in Postfix.");
        }
        services.push(Service { name, kind, program, overrides, arguments, origin });
    }
    services
}

/// Finds the physical line of an option of the service that begins in the line `first`.
fn line_number_of_option(option: &str, physical_lines: &[&str], first: usize) -> usize {
    let name = option.split(['=', ' ']).next().unwrap_or(option);
    let mut lines = physical_lines.iter().skip(first - 1);
    let offset = lines.position(|line| !line.trim_start().starts_with('#') && line.contains(name));
    first + offset.unwrap_or(0)
}

/// Parses the name or the number of a port.
pub(crate) fn port_number(port: &str) -> Option<u16> {
    match port {
        "lmtp" => Some(24),
        "smtp" => Some(SMTP_PORT),
        "submission" => Some(SUBMISSION_PORT),
        "submissions" | "smtps" => Some(SUBMISSIONS_PORT),
        number => number.parse().ok(),
    }
}
