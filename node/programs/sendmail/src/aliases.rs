//! Parses `/etc/aliases`, which says where the mail of this machine's users goes.
//!
//! An entry has the form `name: target, target`. A target is an address, `:include:PATH` for a file
//! with more targets, or `/dev/null`. Programs (`|command`) and other files are not supported.
//! Parsing never fails: errors are collected, so that one bad line does not stop all mail.

use std::{collections::BTreeMap, io};

use ppsw_mail::{AddrSpec, message::listed_addresses, smtp::address::mailbox_fault};

/// Limits for `:include:`, which may be nested.
const INCLUDE_DEPTH_MAX: usize = 10;
const INCLUDES_MAX: usize = 1_000;

/// A destination of an alias.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// An address, which may lack a domain.
    Address(String),
    /// A program, a file, or a list that does not exist.
    Undeliverable(String),
    /// A list that exists but cannot be read, with the reason.
    Unreadable(String),
}

/// An error in an aliases file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AliasError {
    pub(super) line: usize,
    /// The alias that the line is about, in lower case.
    pub(super) name: String,
    pub(super) why: String,
}

/// The entries of an aliases file.
#[derive(Debug, Default)]
pub(super) struct Aliases {
    /// Keyed by the name in lower case. An entry without targets discards mail.
    entries: BTreeMap<String, Vec<Target>>,
    /// The errors in the file. The lines without errors still apply.
    pub(super) faults: Vec<AliasError>,
}

/// Reads the file of an `:include:`.
pub(super) type Include<'a> = &'a dyn Fn(&str) -> io::Result<String>;

impl Aliases {
    pub(super) fn parse(text: &str, include: Include<'_>) -> Self {
        let mut aliases = Self::default();
        let mut reader = TargetReader { include, include_count: 0, faults: Vec::new() };
        for LogicalLine { number, text: line } in logical_lines(text) {
            let (name, value) = name_and_value(&line);
            let name = name.to_lowercase();
            match aliases.check_entry(&line, &name, value) {
                Ok(value) => {
                    aliases.entries.insert(name.clone(), reader.targets(value, 0));
                }
                Err(why) => reader.faults.push(why),
            }
            // Errors are looked up by local part, so remove any domain from the name.
            let (name, _domain) = AddrSpec::new(&name).parts_or("");
            for why in reader.faults.drain(..) {
                aliases.faults.push(AliasError { line: number, name: name.to_owned(), why });
            }
        }
        aliases
    }

    /// Returns the value of a line if it makes a valid new entry, or else the reason why not.
    fn check_entry<'a>(
        &self,
        line: &str,
        name: &str,
        value: Option<&'a str>,
    ) -> Result<&'a str, String> {
        let value = value.unwrap_or_default();
        if name.is_empty() || split_items(value).is_empty() {
            return Err(format!("expected `name: address, address`, found {:?}", line.trim()));
        }
        if AddrSpec::new(name).parts().is_some() {
            return Err(format!("expected a name without a domain, found {name:?}"));
        }
        if self.get(name).is_some() {
            return Err(format!("{name} has an earlier entry: join the two"));
        }
        Ok(value)
    }

    pub(super) fn get(&self, name: &str) -> Option<&[Target]> {
        self.entries.get(&name.to_lowercase()).map(Vec::as_slice)
    }
}

/// Splits `name: value`, where the name may be quoted. Without the colon, there is no value.
fn name_and_value(line: &str) -> (&str, Option<&str>) {
    let line = line.trim_start();
    let quoted = line.strip_prefix('"').and_then(|rest| rest.split_once('"'));
    let end = line.find(|c: char| c == ':' || c.is_whitespace()).unwrap_or(line.len());
    let (name, rest) = quoted.unwrap_or_else(|| line.split_at(end));
    (name, rest.trim_start().strip_prefix(':'))
}

/// A line with its continuation lines.
struct LogicalLine {
    /// The number of its first line in the file.
    number: usize,
    text: String,
}

/// Joins lines with those after them that begin with white space, and leaves out comments.
fn logical_lines(text: &str) -> Vec<LogicalLine> {
    let mut lines: Vec<LogicalLine> = Vec::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let line = without_comment(line);
        if line.trim().is_empty() {
            continue;
        }
        if line.starts_with([' ', '\t'])
            && let Some(last) = lines.last_mut()
        {
            last.text.push_str(line);
        } else {
            lines.push(LogicalLine { number: index + 1, text: line.to_owned() });
        }
    }
    lines
}

/// A comment begins with a `#` at the start of the line, or after white space.
fn without_comment(line: &str) -> &str {
    for (position, _) in line.match_indices('#') {
        let before = &line[..position];
        if before.is_empty() || before.ends_with([' ', '\t']) {
            return before;
        }
    }
    line
}

/// Splits a value at the commas outside of quotes.
fn split_items(value: &str) -> Vec<&str> {
    let mut quoted = false;
    let items = value.split(|c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    });
    items.map(str::trim).filter(|item| !item.is_empty()).collect()
}

/// Reads the right sides of entries.
struct TargetReader<'a> {
    include: Include<'a>,
    /// The number of includes so far.
    include_count: usize,
    faults: Vec<String>,
}

impl TargetReader<'_> {
    /// Parses a list of targets. `depth` is the number of includes that have led to it.
    fn targets(&mut self, value: &str, depth: usize) -> Vec<Target> {
        let mut targets = Vec::new();
        for item in split_items(value) {
            let unquoted = item.trim_matches('"');
            if let Some(path) = unquoted.strip_prefix(":include:") {
                targets.extend(self.read_include(path.trim(), depth));
            } else if !unquoted.starts_with(['|', '/', ':']) {
                // In Sendmail, `\name` stops further aliasing. It is not needed here, because an
                // alias that names itself is not expanded again.
                let addresses = listed_addresses(item.trim_start_matches('\\').as_bytes());
                self.faults.extend(addresses.iter().filter_map(|address| address_fault(address)));
                targets.extend(addresses.into_iter().map(Target::Address));
            } else if unquoted != "/dev/null" {
                self.faults.push(format!(
                    "expected an address, found {unquoted:?}: mail cannot be delivered to programs or files"
                ));
                targets.push(Target::Undeliverable(unquoted.to_owned()));
            }
        }
        targets
    }

    /// Reads the targets in an included file. After an error, one target stands for all of them.
    fn read_include(&mut self, path: &str, depth: usize) -> Vec<Target> {
        self.include_count += 1;
        if depth >= INCLUDE_DEPTH_MAX || self.include_count > INCLUDES_MAX {
            let why = "there are too many includes, or they form a loop";
            self.faults.push(format!("cannot include {path}: {why}"));
            return vec![Target::Undeliverable(format!(":include:{path}"))];
        }
        match (self.include)(path) {
            Ok(text) => {
                let lines = logical_lines(&text);
                lines.iter().flat_map(|line| self.targets(&line.text, depth + 1)).collect()
            }
            Err(error) => {
                let why = format!("cannot include {path}: {error}");
                self.faults.push(why.clone());
                if error.kind() == io::ErrorKind::NotFound {
                    vec![Target::Undeliverable(format!(":include:{path}"))]
                } else {
                    vec![Target::Unreadable(why)]
                }
            }
        }
    }
}

fn address_fault(address: &str) -> Option<String> {
    let (local, domain) = AddrSpec::new(address).parts_or("localhost");
    let why = mailbox_fault(&format!("{local}@{}", domain.trim_end_matches('.')))?;
    Some(format!("expected an address, found {address:?}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_found_and_the_rest_applies() {
        let text = "# comment\nRoot: a@x, # first\n\t\"B, C\" <b@x>, \\root\n\nno colon\nroot: c@x\n\
                    null: /dev/null\nlist: :include:/list, \"|run a, b\"\nempty:\nbad: a@@x\nloop: :include:/loop\n";
        let aliases = Aliases::parse(text, &|path| match path {
            "/list" => Ok("d@x\n# nobody\ne, f\n".to_owned()),
            other => Ok(format!(":include:{other}")),
        });
        let address = |text: &str| Target::Address(text.to_owned());
        assert_eq!(aliases.get("ROOT").unwrap(), ["a@x", "b@x", "root"].map(address));
        assert_eq!(aliases.get("null").unwrap(), []);
        let program = Target::Undeliverable("|run a, b".to_owned());
        let list = [address("d@x"), address("e"), address("f"), program];
        assert_eq!(aliases.get("list").unwrap(), list);
        let lines: Vec<usize> = aliases.faults.iter().map(|fault| fault.line).collect();
        assert_eq!(lines, [5, 6, 8, 9, 10, 11], "{:?}", aliases.faults);
    }

    #[test]
    fn names_may_be_quoted() {
        let text = "\"Sp ace\": a\n\"b:c\" : a\nd : a\nsp ace: a\n";
        let aliases = Aliases::parse(text, &|_| Ok(String::new()));
        for name in ["sp ace", "b:c", "d"] {
            assert_eq!(aliases.get(name).unwrap(), [Target::Address("a".to_owned())]);
        }
        assert_eq!(aliases.faults.iter().map(|fault| fault.line).collect::<Vec<_>>(), [4]);
    }
}
