//! The text of the policy and its tables.
//!
//! [`Output`] collects statements by section while the translation runs, and assembles the files at
//! the end. The free functions write pieces of KDL, the syntax of the policy. A property or a block
//! begins with a space, and an absent property is empty, so pieces can simply be concatenated.

use std::collections::BTreeMap;

use ppsw_policy::POLICY;

use super::layout;
use crate::report::Origin;

const POLICY_HEADING: &str = "// Imported from Postfix; see IMPORT.md. docs/reference/policy.md and routing.md describe the language.\n";

/// Maximum length of a name that is derived from a text of the configuration.
const NAME_CHARS_MAX: usize = 48;

/// The path of a translated table, and the index of an entry in its source.
pub(crate) type EntryId = (String, usize);

/// A kind of named statement. The policy has them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hosts,
    Domains,
    LocalParts,
    Milter,
    Spamd,
    /// An ACL with stages.
    Service,
    Acl,
    Rewrite,
    Smtp,
    Lmtp,
    Pipe,
}

impl Kind {
    const fn keyword(self) -> &'static str {
        match self {
            Self::Hosts => "hosts",
            Self::Domains => "domains",
            Self::LocalParts => "local-parts",
            Self::Milter => "milter",
            Self::Spamd => "spamd",
            Self::Service | Self::Acl => "acl",
            Self::Rewrite => "rewrite",
            Self::Smtp => "smtp",
            Self::Lmtp => "lmtp",
            Self::Pipe => "pipe",
        }
    }
}

/// A named statement, which is written as `KEYWORD "name"` and its body.
#[derive(Debug)]
struct Definition {
    kind: Kind,
    /// The name that was asked for. Another definition may have had it first.
    requested_name: String,
    name: String,
    comment: String,
    body: String,
}

/// The lines of a table, each with the index of the entry that it translates. The index is `None`
/// for a line that the importer has added itself.
pub(super) type TableLines = Vec<(String, Option<usize>)>;

/// The parts of the policy directory that have been translated so far.
#[derive(Debug, Default)]
pub(crate) struct Output {
    definitions: Vec<Definition>,
    pub(super) options: Vec<String>,
    pub(super) personalities: Vec<String>,
    pub(super) rewriting: Vec<String>,
    pub(super) table_sets: Vec<String>,
    /// The routers with `content-filter`, which must come first.
    pub(super) filter_routers: Vec<String>,
    pub(super) routers: Vec<String>,
    pub(super) retry: Vec<String>,
    /// The files that stay outside the policy, such as keys, by their names.
    pub(crate) node_files: BTreeMap<String, Vec<u8>>,
    /// The tables, by their paths.
    pub(super) tables: BTreeMap<String, TableLines>,
    pub(crate) local_domains: LocalDomains,
}

/// The items of `mydestination`, without its exceptions.
#[derive(Debug, Default)]
pub(crate) struct LocalDomains {
    pub(crate) names: Vec<String>,
    /// The tables whose keys are domains.
    pub(crate) maps: Vec<String>,
    /// The tables whose domains cannot be listed: patterns, and copies that are not loaded yet.
    pub(crate) unlisted: Vec<String>,
}

impl Output {
    /// Adds a domain to `mydestination`, provided that this list has a table.
    pub(crate) fn add_local_domain(&mut self, domain: &str) {
        let is_the_list =
            |it: &&mut Definition| it.kind == Kind::Domains && it.requested_name == "mydestination";
        if let Some(list) = self.definitions.iter_mut().find(is_the_list) {
            // A list with a table is a block.
            list.body = list.body.replacen('{', &format!("{{\n    item {}", quoted(domain)), 1);
        }
    }

    /// Adds a named statement, and returns its name. Services often share a setting, so an equal
    /// statement is written once. A different one gets a number after its name.
    ///
    /// `body` is all the text after the name, including its leading space. For example,
    /// [`Kind::Hosts`], the name `mynetworks` and the body ` "::1"` yield
    /// `hosts "mynetworks" "::1"`. A later call with another body returns `mynetworks_2`, so
    /// callers must use the returned name.
    pub(super) fn define(
        &mut self,
        kind: Kind,
        requested_name: &str,
        comment: &str,
        body: &str,
    ) -> String {
        if let Some(existing) = self
            .namespace(kind)
            .find(|existing| existing.requested_name == requested_name && existing.body == body)
        {
            return existing.name.clone();
        }

        let name = unused_name(&safe_name(requested_name), "", |name| self.is_taken(kind, name));
        self.definitions.push(Definition {
            kind,
            requested_name: requested_name.to_owned(),
            name: name.clone(),
            comment: comment.to_owned(),
            body: body.to_owned(),
        });
        name
    }

    /// Returns the definitions whose names must differ from that of a new one of this kind.
    fn namespace(&self, kind: Kind) -> impl Iterator<Item = &Definition> {
        self.definitions.iter().filter(move |existing| existing.kind.keyword() == kind.keyword())
    }

    fn is_taken(&self, kind: Kind, name: &str) -> bool {
        // The ACL `local` is reserved for the mail of programs on the nodes.
        let is_reserved = kind == Kind::Acl && name == "local";
        is_reserved || self.namespace(kind).any(|existing| existing.name == name)
    }

    /// Reserves a file for a table, and returns its path.
    pub(super) fn new_table(&mut self, folder: &str, stem: &str, extension: &str) -> String {
        let path = unused_name(&format!("{folder}/{}", safe_name(stem)), extension, |path| {
            // The policy gives the table `addrparams` a special meaning.
            path == "tables/addrparams" || self.tables.contains_key(path)
        });
        self.tables.insert(path.clone(), Vec::new());
        path
    }

    /// Adds a map that has no source in Postfix, and returns its name.
    pub(super) fn own_table(&mut self, stem: &str, lines: Vec<String>) -> String {
        let path = self.new_table("tables", stem, "");
        self.tables.insert(path.clone(), lines.into_iter().map(|line| (line, None)).collect());
        table_name(&path).to_owned()
    }

    /// Whether a text occurs in an ACL for restrictions.
    pub(super) fn mentions(&self, text: &str) -> bool {
        self.definitions
            .iter()
            .any(|definition| definition.kind == Kind::Acl && definition.body.contains(text))
    }

    /// Finds the entry that a line of a translated table came from.
    ///
    /// The importer checks the files that it has generated. This traces an error in them back to
    /// the Postfix table, so that the next round of translation can deal with that entry.
    pub(crate) fn entry_at(&self, place: &Origin) -> Option<EntryId> {
        let (path, lines) = self.tables.get_key_value(&place.file)?;
        let (_, entry_index) = lines.get(place.line.checked_sub(1)?)?;
        entry_index.map(|index| (path.clone(), index))
    }

    /// Returns the contents of the policy and of its tables, by their paths.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let mut files = BTreeMap::new();
        for (path, lines) in &self.tables {
            files.insert(path.clone(), table_text(lines).into_bytes());
        }
        files.insert(POLICY.to_owned(), self.policy().into_bytes());
        files
    }

    fn policy(&self) -> String {
        let sections = [
            self.statements(&[Kind::Hosts, Kind::Domains, Kind::LocalParts]).join("\n"),
            self.options.join("\n"),
            self.personalities.join("\n"),
            named_block("filters", &self.statements(&[Kind::Milter, Kind::Spamd])),
            self.statements(&[Kind::Service, Kind::Acl]).join("\n\n"),
            named_block("rewrite", &self.rewriting),
            self.statements(&[Kind::Rewrite]).join("\n\n"),
            named_block(
                "routers",
                &[&self.table_sets[..], &self.filter_routers, &self.routers].concat(),
            ),
            named_block("transports", &self.statements(&[Kind::Smtp, Kind::Lmtp, Kind::Pipe])),
            named_block("retry", &self.retry),
        ];

        let mut text = POLICY_HEADING.to_owned();
        for section in sections.iter().filter(|section| !section.is_empty()) {
            text.push_str(&format!("\n{section}\n"));
        }
        layout::compact(&text)
    }

    fn statements(&self, kinds: &[Kind]) -> Vec<String> {
        let mut statements = Vec::new();
        for kind in kinds {
            for definition in self.definitions.iter().filter(|other| other.kind == *kind) {
                let Definition { name, comment, body, .. } = definition;
                let text = format!("{} {}{body}", kind.keyword(), quoted(name));
                statements.push(commented(comment, &text));
            }
        }
        statements
    }
}

/// Writes `name { … }`, or nothing if there are no statements.
fn named_block(name: &str, statements: &[String]) -> String {
    if statements.is_empty() { String::new() } else { format!("{name}{}", block(statements)) }
}

pub(super) fn table_text(lines: &TableLines) -> String {
    lines.iter().flat_map(|(line, _)| [line.as_str(), "\n"]).collect()
}

/// Returns the name by which the policy knows a table.
pub(super) fn table_name(path: &str) -> &str {
    path.strip_prefix("tables/").unwrap_or(path)
}

/// Returns the path of a table in the policy directory. This reverses [`table_name`].
pub(super) fn table_path(name: &str) -> String {
    if name.contains('/') { name.to_owned() } else { format!("tables/{name}") }
}

/// Returns the first of the names `stem`, `stem_2`, `stem_3`, … that is free with this extension.
pub(super) fn unused_name(stem: &str, extension: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let numbered = (2..).map(|number: u32| format!("{stem}_{number}{extension}"));
    let mut names = std::iter::once(format!("{stem}{extension}")).chain(numbered);
    names.find(|name| !is_taken(name)).unwrap_or_default()
}

/// Reduces a text to the characters that every name may have.
pub(super) fn safe_name(text: &str) -> String {
    let mut name = String::new();
    for c in text.to_ascii_lowercase().chars().take(NAME_CHARS_MAX) {
        name.push(if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
    }
    match name.trim_matches(['_', '-']) {
        "" => "unnamed".to_owned(),
        name => name.to_owned(),
    }
}

/// Writes a string of KDL. It is a raw string, `#"…"#`, where that avoids escapes.
pub(super) fn quoted(text: &str) -> String {
    let text = printable(text);
    // A raw string cannot contain `"#`, which would end it. A leading quotation mark is avoided
    // too, since three of them in a row would open a multi-line string.
    if text.contains(['"', '\\']) && !text.contains("\"#") && !text.starts_with('"') {
        return format!("#\"{text}\"#");
    }
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Doubles the braces in a text, so that the policy does not read `{name}` as a placeholder.
pub(super) fn literal(text: &str) -> String {
    text.replace('{', "{{").replace('}', "}}")
}

/// Replaces `${name}`, `$(name)` and `$name` in a text whose braces [`literal`] has doubled.
pub(super) fn replace_macro(text: &str, name: &str, value: &str) -> String {
    // `${user}` has become `${{user}}` by now, and `format!` needs each brace doubled once more.
    text.replace(&format!("${{{{{name}}}}}"), value)
        .replace(&format!("$({name})"), value)
        .replace(&format!("${name}"), value)
}

/// Replaces the characters that end a line in KDL, or that it forbids.
fn printable(text: &str) -> String {
    text.replace(is_unprintable, " ")
}

fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

pub(super) fn comment(text: &str) -> String {
    format!("// {}", printable(text))
}

/// Puts a comment above a statement.
pub(super) fn commented(text: &str, statement: &str) -> String {
    if text.is_empty() { statement.to_owned() } else { format!("{}\n{statement}", comment(text)) }
}

/// Writes the block of a statement.
pub(super) fn block(statements: &[String]) -> String {
    let lines = statements.iter().flat_map(|statement| statement.lines());
    let inner: String = lines.flat_map(|line| ["    ", line, "\n"]).collect();
    format!(" {{\n{inner}}}")
}

/// Writes ` name="value"`, or nothing for an empty value.
pub(super) fn property(name: &str, value: &str) -> String {
    if value.is_empty() { String::new() } else { format!(" {name}={}", quoted(value)) }
}

/// Writes the condition that excludes these clients, or nothing if there are none.
pub(super) fn except_hosts(hosts: Option<&str>) -> String {
    match hosts {
        Some(hosts) => property("hosts", &format!("!{hosts}")),
        None => String::new(),
    }
}

/// Writes the rule that accepts these clients.
pub(super) fn accept_hosts(hosts: &str) -> String {
    format!("accept{}", property("hosts", hosts))
}

/// Writes a duration in its largest whole unit.
pub(super) fn duration(seconds: u64) -> String {
    for (length, unit) in [(86_400, 'd'), (3_600, 'h'), (60, 'm')] {
        if seconds.is_multiple_of(length) {
            return format!("{}{unit}", seconds / length);
        }
    }
    format!("{seconds}s")
}

/// Writes a rule that refuses with a reply code, which decides its verb, and a status such as
/// `7.1`.
///
/// The status lacks its first digit, which also follows from the code. For example, 450 and `7.1`
/// yield `defer code="450 4.7.1" message="…"`, with any conditions after the verb.
pub(super) fn refusal(code: u64, status: &str, conditions: &str, text: &str) -> String {
    let (verb, class) = if code >= 500 { ("deny", 5) } else { ("defer", 4) };
    format!("{verb}{conditions} code=\"{code} {class}.{status}\" message={}", quoted(text))
}
