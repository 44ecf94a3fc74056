//! Reads lookup tables from their source files.
//!
//! A table is named as `type:name`, where the name is a path or the content itself in braces. Its
//! type decides whether the keys are texts, patterns or networks. The result keeps the order and
//! the comments of the source. Lines that Postfix would skip or never reach are reported.

use std::collections::{HashMap, HashSet};

use ipnet::IpNet;

use super::{
    cidr,
    expression::Expression,
    groups::check_references,
    source::{self, File, Tree, Unreadable},
    text::{Line, assignment, first_word, logical_lines, unbraced, words},
};
use crate::report::{Origin, Report};

/// Types that `postmap` builds from a text file, and `texthash`, which reads that file itself.
pub(crate) const INDEXED: [&str; 7] = ["hash", "btree", "lmdb", "cdb", "dbm", "sdbm", "texthash"];

/// Types whose answers come from a program, through a socket.
pub(crate) const SERVERS: [&str; 2] = ["socketmap", "tcp"];

/// The pattern that matches every key.
pub(crate) const ANYTHING: &str = "/^/";

/// The left side of a line of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    /// The line is a comment, whose text is kept in the entry's `value`.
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

/// The way in which the keys of a table are matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Keys are compared as whole texts, as in `inline:` tables and the [`INDEXED`] types.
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
pub(crate) enum TableError {
    #[error("{0}")]
    File(#[from] Unreadable),
    #[error("tables of the type {0} have no source file")]
    Type(String),
    #[error("{reason}")]
    Query { reason: String, advice: &'static str },
}

impl TableError {
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::File(_) => "Copy the source file into the directory, and import again.",
            Self::Query { advice, .. } => advice,
            Self::Type(kind) if SERVERS.contains(&kind.as_str()) => {
                "A server computes its answers, and cannot be asked for all keys. \
                 Write them to a file, name that as texthash:FILE or pcre:FILE, and import again."
            }
            Self::Type(_) => {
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

/// Splits `type:name`. A name without a type is taken for a `hash:` table.
///
/// The prefix `proxy:` is dropped. It only makes Postfix read the same table through proxymap(8).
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
) -> Result<Table, TableError> {
    let (kind, name) = type_and_name(spec);
    let mut reader = Reader { file: origin.file.clone(), entries: Vec::new(), report };
    let form = match kind {
        "static" => {
            // A constant becomes a rule that matches every key. Its `$` must not name a group.
            let value = unbraced(name).replace('$', "$$");
            reader.push(Key::Pattern(ANYTHING.to_owned()), &value, origin.line);
            Form::Pcre
        }
        "regexp" | "pcre" => {
            let lines = reader.read_lines(name, origin, directory)?;
            let form = if kind == "pcre" { Form::Pcre } else { Form::Posix };
            reader.read_patterns(&lines, form);
            form
        }
        "cidr" => {
            let lines = reader.read_lines(name, origin, directory)?;
            reader.read_networks(&lines);
            Form::Networks
        }
        "inline" => {
            let lines = reader.read_lines(name, origin, directory)?;
            reader.read_indexed(&lines, assignment);
            Form::Indexed
        }
        _ if INDEXED.contains(&kind) => {
            let lines = reader.read_lines(name, origin, directory)?;
            // The syntax of a source file depends on the program that reads it, which main.cf does
            // not name. Aliases are usually written as `root: anna` for `postalias`, but a site can
            // also write `root anna` and run `postmap`. Postfix reads a `texthash:` file itself,
            // and always in the second form.
            let is_aliases =
                syntax == Syntax::Aliases && kind != "texthash" && !is_for_postmap(&lines);
            reader.read_indexed(&lines, if is_aliases { split_alias } else { split_map_entry });
            Form::Indexed
        }
        _ => return Err(TableError::Type(kind.to_owned())),
    };
    Ok(Table { form, entries: reader.entries })
}

/// Splits `key value` at the first white space outside quotation marks.
fn split_map_entry(text: &str) -> Option<(&str, &str)> {
    let mut quoted = false;
    let (key, value) = text.split_once(|c: char| {
        quoted ^= c == '"';
        c.is_whitespace() && !quoted
    })?;
    if key.is_empty() { None } else { Some((key, value.trim())) }
}

/// Whether no name in a file of aliases has a colon. Only `postmap` can build a table from that.
///
/// The colon in `root : anna` counts as the name's, but that in `staff :include:/etc/staff` begins
/// the value.
fn is_for_postmap(lines: &[Line]) -> bool {
    lines.iter().filter(|line| !line.is_comment()).all(|line| {
        let (name, rest) = first_word(&line.text);
        !name.contains(':') && (!rest.starts_with(':') || rest.starts_with(":include:"))
    })
}

fn split_alias(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once(':')?;
    let name = name.trim().trim_matches('"');
    let value = value.trim();
    if value.is_empty() { None } else { Some((name, value)) }
}

/// Returns the condition of a line `if CONDITION`.
fn if_condition(text: &str) -> Option<&str> {
    let (keyword, rest) = text.split_at_checked("if".len())?;
    if !keyword.eq_ignore_ascii_case("if") || rest.starts_with(char::is_alphanumeric) {
        return None;
    }
    Some(rest.trim())
}

/// Splits a line after its pattern, which may have the old form `/this/!/but not that/`.
fn split_pattern(text: &str) -> Option<(&str, &str)> {
    let mut rest = text;
    loop {
        (_, rest) = Expression::split(rest)?;
        if !rest.starts_with('!') {
            return Some((&text[..text.len() - rest.len()], rest.trim()));
        }
    }
}

/// Whether a pattern of a `regexp:` table has a group such as `(?:…)` or `(?!…)`. Postfix cannot
/// compile it, whereas a policy would accept it.
fn has_pcre_group(pattern: &str, form: Form) -> bool {
    form == Form::Posix && Expression::all(pattern).any(Expression::has_invalid_posix_group)
}

fn is_endif(text: &str) -> bool {
    first_word(text).0.eq_ignore_ascii_case("endif")
}

/// Returns the networks that a pattern matches within the innermost of the open `if` blocks.
fn matched_in_scope(pattern: &str, scopes: &[Vec<IpNet>]) -> Option<Vec<IpNet>> {
    let nets = cidr::matched(pattern)?;
    match scopes.last() {
        Some(scope) => Some(cidr::intersection(scope, &nets)),
        None => Some(nets),
    }
}

/// Collects the entries of one table, and reports the lines that Postfix would skip.
struct Reader<'a> {
    file: String,
    entries: Vec<Entry>,
    report: &'a Report,
}

impl Reader<'_> {
    /// Returns the lines of a table whose `name` is either a path or its content in braces.
    fn read_lines(
        &mut self,
        name: &str,
        origin: &Origin,
        directory: &Tree<'_>,
    ) -> Result<Vec<Line>, TableError> {
        if name.starts_with('{') {
            let mut lines = Vec::new();
            for word in words(unbraced(name)) {
                lines.push(Line { number: origin.line, text: unbraced(word).to_owned() });
            }
            return Ok(lines);
        }

        let File { name, text } = source::open(directory, name)?;
        self.file = name;
        Ok(logical_lines(&text))
    }

    fn push(&mut self, key: Key, value: &str, line: usize) {
        let origin = Origin::new(&self.file, line);
        self.entries.push(Entry { key, value: value.to_owned(), origin });
    }

    fn report_malformed(&self, line: &Line, expected: &str) {
        let what = format!("expected {expected}, found {:?}", line.text);
        let advice = "Postfix skips this line too. Correct or remove it, and import again.";
        self.report.attention(&Origin::new(&self.file, line.number), &what, advice);
    }

    fn report_no_effect(&self, line: &Line, what: &str) {
        let origin = Origin::new(&self.file, line.number);
        self.report.note(&origin, what, "It has no effect in Postfix, and was left out.");
    }

    fn read_indexed(&mut self, lines: &[Line], split: fn(&str) -> Option<(&str, &str)>) {
        let mut line_by_key = HashMap::new();
        for line in lines {
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if let Some((key, value)) = split(&line.text) {
                let key = key.to_lowercase();
                if let Some(first) = line_by_key.get(&key) {
                    self.report_no_effect(
                        line,
                        &format!("the key {key} is already in line {first}"),
                    );
                    continue;
                }
                line_by_key.insert(key.clone(), line.number);
                self.push(Key::Text(key), value, line.number);
            } else {
                self.report_malformed(line, "a key and a value");
            }
        }
    }

    fn read_patterns(&mut self, lines: &[Line], form: Form) {
        let mut open_ifs = 0;
        for line in lines {
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if is_endif(&line.text) && open_ifs > 0 {
                open_ifs -= 1;
                self.push(Key::EndIf, "", line.number);
            } else if let Some((pattern, _)) = if_condition(&line.text).and_then(split_pattern) {
                if has_pcre_group(pattern, form) {
                    // Postfix skips only this line, so the rules of the block apply to all keys.
                    self.report_malformed(line, "a POSIX expression, which cannot contain `(?`");
                    continue;
                }
                open_ifs += 1;
                self.push(Key::If(pattern.to_owned()), "", line.number);
            } else if let Some((pattern, value)) = split_pattern(&line.text) {
                self.add_rule(line, pattern, value, form);
            } else {
                self.report_malformed(line, "/pattern/ and a value");
            }
        }
        // Close the blocks that lack an `endif`. Line 0 means that the source has no such line.
        for _ in 0..open_ifs {
            self.push(Key::EndIf, "", 0);
        }
    }

    fn add_rule(&mut self, line: &Line, pattern: &str, value: &str, form: Form) {
        if form == Form::Pcre && Expression::all(pattern).count() > 1 {
            return self.skip_rule(line, "only regexp: tables take a second pattern");
        }
        if has_pcre_group(pattern, form) {
            return self.skip_rule(line, "only pcre: tables allow `(?` in an expression");
        }
        match check_references(pattern, value, form) {
            Ok(()) => self.push(Key::Pattern(pattern.to_owned()), value, line.number),
            Err(error) => self.skip_rule(line, &error.to_string()),
        }
    }

    fn skip_rule(&mut self, line: &Line, reason: &str) {
        self.report_no_effect(line, &format!("Postfix skips this rule, because {reason}"));
        self.push(Key::Comment, &format!("# {}", line.text), line.number);
    }

    /// Flattens a `cidr:` table into plain networks, omitting those that earlier lines cover.
    ///
    /// In Postfix the first matching line wins, but in a map of ppswitch the longest prefix does.
    /// The two disagree if `10.1.0.0/16` follows `10.0.0.0/8`: Postfix never reaches the later
    /// line, so it must be left out. A map has neither `!` nor `if`, so a negated network becomes
    /// the networks that make up the rest of its family, and a rule in a block is cut down to the
    /// addresses that the block's condition matches.
    fn read_networks(&mut self, lines: &[Line]) {
        // Each open `if` block has a scope: the networks to which its rules are restricted.
        let mut scopes: Vec<Vec<IpNet>> = Vec::new();
        let mut earlier_networks = HashSet::new();
        for line in lines {
            let (pattern, value) = first_word(&line.text);
            if line.is_comment() {
                self.push(Key::Comment, &line.text, line.number);
            } else if is_endif(&line.text) && !scopes.is_empty() {
                scopes.pop();
            } else if let Some(condition) = if_condition(&line.text)
                && let Some(scope) = matched_in_scope(condition, &scopes)
            {
                scopes.push(scope);
            } else if !value.is_empty()
                && let Some(nets) = matched_in_scope(pattern, &scopes)
            {
                self.add_networks(line, pattern, value, nets, &mut earlier_networks);
            } else {
                self.report_malformed(line, "a network whose host bits are zero, and a value");
            }
        }
    }

    /// Adds an entry for each network of a rule that no earlier network contains.
    fn add_networks(
        &mut self,
        line: &Line,
        pattern: &str,
        value: &str,
        mut nets: Vec<IpNet>,
        earlier_networks: &mut HashSet<IpNet>,
    ) {
        nets.retain(|net| {
            !cidr::with_supernets(*net).any(|wider| earlier_networks.contains(&wider))
        });
        if nets.is_empty() {
            self.report_no_effect(line, &format!("earlier lines cover all of {pattern}"));
        }
        for net in nets {
            earlier_networks.insert(net);
            self.push(Key::Network(net), value, line.number);
        }
    }
}
