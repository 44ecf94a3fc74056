//! Reads lookup tables from their source files.

use std::collections::{HashMap, HashSet};

use ipnet::IpNet;

use super::{
    cidr,
    groups::has_references,
    source::{self, File, Tree, Unreadable},
    text::{Line, assignment, first_word, logical_lines, unbraced, words},
};
use crate::report::{Origin, Report};

/// Types that `postmap` builds from a text file, and `texthash`, which reads that file itself.
pub(crate) const INDEXED: [&str; 7] = ["hash", "btree", "lmdb", "cdb", "dbm", "sdbm", "texthash"];

/// The pattern that matches every key.
pub(crate) const ANYTHING: &str = "/^/";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    Comment,
    Text(String),
    /// No earlier network of the table contains it, so the longest prefix is the first match.
    Network(IpNet),
    /// A regular expression with its delimiters and flags, such as `!/^a/i`.
    Pattern(String),
    If(String),
    EndIf,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) value: String,
    pub(crate) origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Indexed,
    Networks,
    Posix,
    Pcre,
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) form: Form,
    pub(crate) entries: Vec<Entry>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum NoTable {
    #[error("{0}")]
    File(#[from] Unreadable),
    #[error("tables of the type {0} have no source file")]
    Type(String),
    #[error("{0}")]
    Query(String),
}

impl NoTable {
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::File(_) => "Copy the source file into the directory, and import again.",
            Self::Type(_) | Self::Query(_) => {
                "Export its entries to a file, name that as texthash:FILE, and import again; \
                 `table_source` can keep it current (docs/guides/ldap.md)."
            }
        }
    }
}

/// The syntax of the lines of an indexed table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// `key value`, for `postmap`.
    Map,
    /// `name: value`, for `postalias`.
    Aliases,
}

/// Splits `type:name`. The proxy server makes no difference to the content.
pub(crate) fn type_and_name(spec: &str) -> (&str, &str) {
    spec.strip_prefix("proxy:").unwrap_or(spec).split_once(':').unwrap_or(("hash", spec))
}

/// Reads the table `type:name`, which is named at `origin`.
pub(crate) fn load(
    spec: &str,
    syntax: Syntax,
    origin: &Origin,
    directory: &Tree<'_>,
    report: &Report,
) -> Result<Table, NoTable> {
    let (kind, name) = type_and_name(spec);
    let mut reader = Reader { file: origin.file.clone(), entries: Vec::new(), report };
    let lines = |reader: &mut Reader<'_>| -> Result<Vec<Line>, NoTable> {
        if name.starts_with('{') {
            let line = |text| Line { number: origin.line, text: unbraced(text).to_owned() };
            return Ok(words(unbraced(name)).into_iter().map(line).collect());
        }
        let File { name, text } = source::open(directory, name)?;
        reader.file = name;
        Ok(logical_lines(&text))
    };
    let form = match kind {
        "static" => {
            let value = unbraced(name).replace('$', "$$");
            reader.push(Key::Pattern(ANYTHING.to_owned()), &value, origin.line);
            Form::Pcre
        }
        "regexp" | "pcre" => {
            let lines = lines(&mut reader)?;
            let form = if kind == "pcre" { Form::Pcre } else { Form::Posix };
            reader.patterns(&lines, form);
            form
        }
        "cidr" => {
            let lines = lines(&mut reader)?;
            reader.networks(&lines);
            Form::Networks
        }
        "inline" => {
            let lines = lines(&mut reader)?;
            reader.indexed(&lines, assignment);
            Form::Indexed
        }
        _ if INDEXED.contains(&kind) => {
            let lines = lines(&mut reader)?;
            let is_aliases =
                syntax == Syntax::Aliases && kind != "texthash" && !is_for_postmap(&lines);
            reader.indexed(&lines, if is_aliases { alias } else { key_and_value });
            Form::Indexed
        }
        _ => return Err(NoTable::Type(kind.to_owned())),
    };
    Ok(Table { form, entries: reader.entries })
}

fn key_and_value(text: &str) -> Option<(&str, &str)> {
    let mut quoted = false;
    let (key, value) = text.split_once(|c: char| {
        quoted ^= c == '"';
        c.is_whitespace() && !quoted
    })?;
    (!key.is_empty()).then_some((key, value.trim()))
}

/// Whether no name in a file of aliases has a colon. Only `postmap` can build a table from that.
fn is_for_postmap(lines: &[Line]) -> bool {
    lines.iter().filter(|line| !line.is_comment()).all(|line| {
        let (name, rest) = first_word(&line.text);
        !name.contains(':') && (!rest.starts_with(':') || rest.starts_with(":include:"))
    })
}

fn alias(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once(':')?;
    Some((name.trim().trim_matches('"'), value.trim())).filter(|(_, value)| !value.is_empty())
}

/// Returns the condition of a line `if CONDITION`.
fn condition(text: &str) -> Option<&str> {
    let rest = text.get(..2).filter(|word| word.eq_ignore_ascii_case("if")).map(|_| &text[2..])?;
    (!rest.starts_with(char::is_alphanumeric)).then(|| rest.trim())
}

/// Splits a line after its pattern, which may have the old form `/this/!/but not that/`.
fn pattern(text: &str) -> Option<(&str, &str)> {
    let mut rest = text;
    loop {
        rest = after_expression(rest)?;
        if !rest.starts_with('!') {
            return Some((&text[..text.len() - rest.len()], rest.trim()));
        }
    }
}

/// Returns the text after the first expression and its flags.
fn after_expression(text: &str) -> Option<&str> {
    let body = text.trim_start_matches(['!', ' ', '\t']);
    let delimiter = body.chars().next().filter(char::is_ascii_punctuation)?;
    let mut escaped = false;
    let (_, after) = body[1..].split_once(|c| {
        let ends = c == delimiter && !escaped;
        escaped = c == '\\' && !escaped;
        ends
    })?;
    Some(after.trim_start_matches(|c: char| c != '!' && !c.is_whitespace()))
}

fn is_endif(text: &str) -> bool {
    first_word(text).0.eq_ignore_ascii_case("endif")
}

struct Reader<'a> {
    file: String,
    entries: Vec<Entry>,
    report: &'a Report,
}

impl Reader<'_> {
    fn push(&mut self, key: Key, value: &str, line: usize) {
        let origin = Origin::new(&self.file, line);
        self.entries.push(Entry { key, value: value.to_owned(), origin });
    }

    fn malformed(&self, line: &Line, expected: &str) {
        let what = format!("expected {expected}, found {:?}", line.text);
        let advice = "Postfix skips this line too. Correct or remove it, and import again.";
        self.report.attention(&Origin::new(&self.file, line.number), &what, advice);
    }

    fn unreachable(&self, line: &Line, what: &str) {
        let origin = Origin::new(&self.file, line.number);
        self.report.note(&origin, what, "It has no effect in Postfix, and was left out.");
    }

    fn indexed(&mut self, lines: &[Line], split: fn(&str) -> Option<(&str, &str)>) {
        let mut seen = HashMap::new();
        for line in lines {
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if let Some((key, value)) = split(&line.text) {
                let key = key.to_lowercase();
                if let Some(first) = seen.get(&key) {
                    self.unreachable(line, &format!("the key {key} is already in line {first}"));
                    continue;
                }
                seen.insert(key.clone(), line.number);
                self.push(Key::Text(key), value, line.number);
            } else {
                self.malformed(line, "a key and a value");
            }
        }
    }

    fn patterns(&mut self, lines: &[Line], form: Form) {
        let mut depth = 0;
        for line in lines {
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if is_endif(&line.text) && depth > 0 {
                depth -= 1;
                self.push(Key::EndIf, "", line.number);
            } else if let Some((pattern, _)) = condition(&line.text).and_then(pattern) {
                depth += 1;
                self.push(Key::If(pattern.to_owned()), "", line.number);
            } else if let Some((pattern, value)) = pattern(&line.text) {
                self.rule(line, pattern, value, form);
            } else {
                self.malformed(line, "/pattern/ and a value");
            }
        }
        for _ in 0..depth {
            self.push(Key::EndIf, "", 0);
        }
    }

    fn rule(&mut self, line: &Line, pattern: &str, value: &str, form: Form) {
        if form == Form::Pcre && after_expression(pattern) != Some("") {
            return self.skipped(line, "only regexp: tables take a second pattern");
        }
        match has_references(pattern, value) {
            Ok(_) => self.push(Key::Pattern(pattern.to_owned()), value, line.number),
            Err(error) => self.skipped(line, &error.to_string()),
        }
    }

    fn skipped(&mut self, line: &Line, reason: &str) {
        self.unreachable(line, &format!("Postfix skips this rule, because {reason}"));
        self.push(Key::Comment, &format!("# {}", line.text), line.number);
    }

    fn networks(&mut self, lines: &[Line]) {
        let mut scopes: Vec<Vec<IpNet>> = Vec::new();
        let mut seen = HashSet::new();
        for line in lines {
            let within = |nets: Vec<IpNet>| match scopes.last() {
                Some(scope) => cidr::intersection(scope, &nets),
                None => nets,
            };
            let (pattern, value) = first_word(&line.text);
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if is_endif(&line.text) && !scopes.is_empty() {
                scopes.pop();
            } else if let Some(scope) = condition(&line.text).and_then(cidr::matched).map(within) {
                scopes.push(scope);
            } else if let Some(mut nets) =
                cidr::matched(pattern).filter(|_| !value.is_empty()).map(within)
            {
                let wider = |net: &IpNet| std::iter::successors(Some(*net), IpNet::supernet);
                nets.retain(|net| !wider(net).any(|wider| seen.contains(&wider)));
                if nets.is_empty() {
                    self.unreachable(line, &format!("earlier lines cover all of {pattern}"));
                }
                for net in nets {
                    seen.insert(net);
                    self.push(Key::Network(net), value, line.number);
                }
            } else {
                self.malformed(line, "a network whose host bits are zero, and a value");
            }
        }
    }
}
