//! Translates lookup tables line by line.
//!
//! A *spec* such as `hash:/etc/postfix/access` names the source of a table, and its [`Role`] says
//! what the keys and values mean. Each source becomes one file of the policy, which all its roles
//! share unless they need different lines. A table of which only the keys count is written last,
//! because a later parameter may still need its values.
//!
//! The whole import is repeated if the check of the policy *refuses* a line. The next round then
//! turns that entry into a comment, and where possible adds a substitute that makes its mail wait.

use super::{
    directories,
    guards::is_skipped,
    output::{TableLines, table_name, table_path},
    site::{Role, Site},
};
use crate::{
    read::{
        cidr,
        parameters::Parameters,
        source::base_name,
        table::{
            self, ANYTHING, Entry, Form, INDEXED, Key, Syntax, Table, TableError, type_and_name,
        },
    },
    report::{Origin, Severity},
};

/// Width up to which the values of a table are aligned.
const KEY_WIDTH_MAX: usize = 48;

/// Begins a table that was a `cidr:` table, in which the first matching line counted.
const NETWORKS_NOTE: &str =
    "The most specific network counts now, whatever the order of the lines. From";

/// A file of the policy that serves a source in one role already.
struct EarlierFile {
    path: String,
    role: Role,
}

/// The finding for a key that no lookup of Postfix matches.
struct UnreachableKey {
    what: String,
    advice: &'static str,
}

/// A line of a translated table. A comment or a condition is a key with an empty value.
struct Row {
    key: String,
    value: String,
}

fn text_row(text: String) -> Row {
    Row { key: text, value: String::new() }
}

/// Whether a table has a source file, as opposed to content in its spec.
fn has_source_file(kind: &str, source: &str) -> bool {
    kind != "static" && !source.starts_with('{')
}

impl Site<'_> {
    /// Translates the tables of a parameter, and returns their names, separated by spaces. Mail
    /// must not be routed without one of them, so all mail waits if one cannot be read.
    pub(super) fn translate_tables(
        &mut self,
        parameters: Parameters<'_>,
        name: &str,
        role: Role,
    ) -> String {
        let origin = parameters.origin(name);
        let mut names = Vec::new();
        for spec in parameters.words(name) {
            if self.is_srs_table(name, &spec) || self.replaces_tls_resolver(name, &spec) {
                continue;
            }
            match self.translate_table(&spec, role, name, &origin) {
                Ok(table) => names.push(table),
                Err(error) => self.report.blocker(
                    &origin,
                    &describe_missing(name, &spec, &error),
                    error.advice(),
                ),
            }
        }
        names.join(" ")
    }

    /// Returns the untranslated entries of the tables of a parameter. Reports unreadable tables.
    pub(super) fn entries_of(&self, parameters: Parameters<'_>, name: &str) -> Vec<Entry> {
        let origin = parameters.origin(name);
        let mut entries = Vec::new();
        for spec in parameters.words(name) {
            match table::load(&spec, Syntax::Map, &origin, self.directory, self.report) {
                Ok(table) => entries.extend(table.entries),
                Err(error) => self.report.attention(
                    &origin,
                    &describe_missing(name, &spec, &error),
                    error.advice(),
                ),
            }
        }
        entries
    }

    /// Translates the table `type:name` that `parameter` names, and returns its name in the policy.
    pub(super) fn translate_table(
        &mut self,
        spec: &str,
        role: Role,
        parameter: &str,
        origin: &Origin,
    ) -> Result<String, TableError> {
        let (kind, source) = type_and_name(spec);
        let is_file = has_source_file(kind, source);
        // All indexed types read the same source file, so they count as one.
        let identity = if is_file && INDEXED.contains(&kind) {
            format!("hash:{}", self.directory.normalized(source))
        } else {
            format!("{kind}:{source}")
        };
        if let Some(name) = self.translated_table(&identity, role) {
            return Ok(name.clone());
        }
        if directories::TYPES.contains(&kind) {
            let name = self.directory_table(spec, role, parameter, origin)?;
            self.tables.insert((identity, role), name.clone());
            return Ok(name);
        }

        let syntax = if role == Role::LocalAliases { Syntax::Aliases } else { Syntax::Map };
        let table = table::load(spec, syntax, origin, self.directory, self.report)?;
        let earlier_files = if is_file { self.files_from_source(&identity) } else { Vec::new() };
        let (path, is_new) = match self.find_shareable_file(&table, role, &earlier_files) {
            Some(path) => (path, false),
            None if is_file => (self.new_file(table.form, stem(base_name(source))), true),
            None => (self.new_file(table.form, parameter), true),
        };
        let name = table_name(&path).to_owned();
        self.tables.insert((identity, role), name.clone());

        self.add_to_heading(&path, table.form, parameter, spec);
        if is_new && let Some(EarlierFile { path: first, .. }) = earlier_files.first() {
            let what = format!(
                "{parameter} reads {source} in another way, so it became both {first} and {path}"
            );
            self.report.note(origin, &what, "Make each later change in both files.");
        }

        // See the module comment: the file waits in `unwritten` until a role needs its values.
        if role.has_only_keys() {
            if is_new {
                self.unwritten.insert(path, (table, role));
            }
        } else if is_new {
            self.write_entries(&path, &table, role);
        } else {
            let was_unwritten = self.unwritten.remove(&path).is_some();
            if was_unwritten {
                self.write_entries(&path, &table, role);
            }
        }
        Ok(name)
    }

    /// Returns the files into which a source has been translated so far, once for each role.
    fn files_from_source(&self, identity: &str) -> Vec<EarlierFile> {
        let mut earlier_files = Vec::new();
        for ((other, other_role), name) in &self.tables {
            if other == identity {
                earlier_files.push(EarlierFile { path: table_path(name), role: *other_role });
            }
        }
        earlier_files
    }

    /// Adds a parameter to the first line of a file, which names all those that it serves.
    fn add_to_heading(&mut self, path: &str, form: Form, parameter: &str, spec: &str) {
        let (kind, source) = type_and_name(spec);
        let is_file = has_source_file(kind, source);
        let lines = self.out.tables.entry(path.to_owned()).or_default();
        match lines.first_mut() {
            Some((head, _)) => head.push_str(&format!(", also for {parameter}")),
            None if is_file && form == Form::Networks => {
                lines.push((format!("# {NETWORKS_NOTE} {parameter}: {kind}:{source}"), None));
            }
            None if is_file => lines.push((format!("# {parameter}: {kind}:{source}"), None)),
            None => lines.push((format!("# {parameter}: {kind}"), None)),
        }
    }

    /// Returns the name of a table that is translated for this role already.
    fn translated_table(&self, identity: &str, role: Role) -> Option<&String> {
        let roles: &[Role] = match role {
            // A table of aliases also serves as the list of its keys.
            Role::Members => &[Role::VirtualAliases, Role::LocalAliases, Role::Members],
            _ => &[role],
        };
        roles.iter().find_map(|role| self.tables.get(&(identity.to_owned(), *role)))
    }

    /// Finds an earlier translation of the same source that can also serve in this role.
    fn find_shareable_file(
        &mut self,
        table: &Table,
        role: Role,
        earlier_files: &[EarlierFile],
    ) -> Option<String> {
        for EarlierFile { path, role: other } in earlier_files {
            let mut entries = table.entries.iter();
            if entries.any(|entry| is_skipped(entry, role) != is_skipped(entry, *other)) {
                continue;
            }
            // Some keys depend on the role. For example, `10.1` becomes `10.1.0.0/16` in an access
            // table, but a comment in a list of hosts. If the keys come out alike and at most one
            // role needs the values, the two cannot conflict. A file in `unwritten` has had no use
            // for its values so far.
            let reads_keys_alike = !has_ambiguous_keys(table)
                || [role, *other].iter().all(|role| !role.is_access() && *role != Role::Hosts);
            if reads_keys_alike && (role.has_only_keys() || self.unwritten.contains_key(path)) {
                return Some(path.clone());
            }
            // Otherwise, a trial translation must give the same lines. Access tables get no trial,
            // because their values may refer to the table itself, which has no name yet.
            if !role.has_only_keys() && !role.is_access() && role != Role::Unenforced {
                let lines = self.translate_entries(path, table, role);
                // The first line is the heading, which is left out of the comparison.
                if self.out.tables.get(path).and_then(|old| old.get(1..)) == Some(&lines) {
                    return Some(path.clone());
                }
            }
        }
        None
    }

    fn new_file(&mut self, form: Form, stem: &str) -> String {
        match form {
            Form::Indexed | Form::Networks => self.out.new_table("tables", stem, ""),
            Form::Posix => self.out.new_table("patterns", stem, ".regexp"),
            Form::Pcre => self.out.new_table("patterns", stem, ".pcre"),
        }
    }

    /// Writes the tables whose values no parameter has asked for.
    pub(super) fn write_key_tables(&mut self) {
        for (path, (table, role)) in std::mem::take(&mut self.unwritten) {
            self.write_entries(&path, &table, role);
        }
    }

    fn write_entries(&mut self, path: &str, table: &Table, role: Role) {
        if matches!(role, Role::Access | Role::HeaderChecks) {
            // These tables can have the action `FILTER`, whose targets need routers later.
            self.labels.add_table(table_name(path), table);
        }
        let lines = self.translate_entries(path, table, role);
        self.out.tables.entry(path.to_owned()).or_default().extend(lines);
    }

    fn translate_entries(&mut self, path: &str, table: &Table, role: Role) -> TableLines {
        let mut rows = Vec::new();
        for (index, entry) in table.entries.iter().enumerate() {
            let refusals = self.corrections.refused.get(&(path.to_owned(), index));
            let translated =
                self.translate_entry(entry, table.form, role, refusals.map_or(&[], Vec::as_slice));
            rows.extend(translated.into_iter().map(|row| (row, index)));
        }
        aligned(&rows)
    }

    /// Translates an entry. `refusals` has the reasons for which earlier rounds have refused it.
    fn translate_entry(
        &mut self,
        entry: &Entry,
        form: Form,
        role: Role,
        refusals: &[String],
    ) -> Vec<Row> {
        let mut key = match &entry.key {
            Key::Comment => return vec![text_row(entry.value.clone())],
            Key::EndIf => return vec![text_row("endif".to_owned())],
            Key::If(pattern) => format!("if {pattern}"),
            Key::Network(net) => cidr::to_text(*net),
            Key::Pattern(key) | Key::Text(key) => key.clone(),
        };

        let commented_out = text_row(format!("# {key} {}", entry.value));
        if is_skipped(entry, role) {
            self.report_skipped(entry);
            return vec![commented_out];
        }
        if matches!(entry.key, Key::Text(_)) {
            let Some(translated) = self.translate_key(&key, entry, role) else {
                return vec![commented_out];
            };
            key = translated;
        }

        if !refusals.is_empty() {
            let mut rows = vec![commented_out];
            rows.extend(self.replace_refused_entry(entry, key, form, role, refusals));
            return rows;
        }
        match entry.key {
            Key::If(_) => vec![text_row(key)],
            _ => vec![Row { key, value: self.translate_value(entry, role) }],
        }
    }

    /// Reports an entry that the check of the policy has refused, and returns its replacement.
    ///
    /// Leaving the entry out could let mail through that Postfix would have stopped or sent
    /// elsewhere. So each round of the import tries the next of these steps, and the number of
    /// `refusals` says how far it has got:
    ///
    /// 1. Assume that the value is at fault. Keep the key, with a substitute that makes its mail
    ///    wait, such as `451` in an access table. An `if` has no value, and skips this step.
    /// 2. The key must be at fault. If it is a pattern that can match in Postfix, give the
    ///    substitute to a pattern that matches everything. Header checks skip this step, which
    ///    would put every message on hold.
    /// 3. Leave only the comment. This happens at once if the role has no substitute.
    fn replace_refused_entry(
        &mut self,
        entry: &Entry,
        key: String,
        form: Form,
        role: Role,
        refusals: &[String],
    ) -> Vec<Row> {
        let Some(reason) = refusals.last() else { return Vec::new() };
        let is_condition = matches!(entry.key, Key::If(_));
        let what = format!("the entry {key} was not translated: {reason}");
        let blames_value = refusals.len() == 1 && !is_condition;
        let is_pattern = is_condition || matches!(entry.key, Key::Pattern(_));

        let mut rows = Vec::new();
        let may_match = is_pattern && (form != Form::Posix || may_match_in_postfix(&key));
        let substitute = if blames_value || may_match { self.substitute(role) } else { None };
        let (severity, advice) = match substitute {
            Some(value) if blames_value => {
                rows.push(Row { key, value });
                (
                    Severity::Attention,
                    "Its mail waits until you correct the entry in the imported table.",
                )
            }
            // Nobody can say which mail the pattern would have matched.
            Some(value) if refusals.len() <= 2 && role != Role::HeaderChecks => {
                rows.push(Row { key: ANYTHING.to_owned(), value });
                (
                    Severity::Attention,
                    "All mail that reaches this line waits until you rewrite it in the imported table.",
                )
            }
            // A plain key is known to be at fault if it was refused again, or if the values do not
            // count. Losing a malformed key deserves only a note, except in a TLS policy, where the
            // entry may have been meant to protect the mail for a next hop.
            _ if !is_pattern
                && role != Role::TlsPolicy
                && (refusals.len() > 1 || role.has_only_keys()) =>
            {
                (Severity::Note, "No lookup finds this key, so the line is now a comment.")
            }
            _ => (Severity::Attention, "It is a comment in the imported table; correct it there."),
        };
        self.report.add(severity, &entry.origin, &what, advice);

        if is_condition {
            // This condition never holds, but the `endif` of the block needs it.
            rows.push(text_row(format!("if !{ANYTHING}")));
        }
        rows
    }

    /// Translates the key of an indexed table. Reports an unusable key, and returns `None` for it.
    fn translate_key(&self, key: &str, entry: &Entry, role: Role) -> Option<String> {
        let abbreviated =
            cidr::abbreviated(key).filter(|net| net.prefix_len() < net.max_prefix_len());
        if let Some(UnreachableKey { what, advice }) = self.unreachable_key(key, abbreviated, role)
        {
            self.report.note(&entry.origin, &what, advice);
            return None;
        }
        if role.is_access()
            && let Some(net) = abbreviated
        {
            return Some(cidr::to_text(net));
        }

        // Only next hops and IPv6 addresses may contain a colon. It would end any other key.
        let is_hop = role == Role::TlsPolicy || key.parse::<std::net::IpAddr>().is_ok();
        if key.contains(char::is_whitespace) || key.contains(':') && !is_hop {
            let what = format!("the key {key} contains a colon or a space");
            let advice = "The line is now a comment. Correct the key, or use a pattern table.";
            self.report.attention(&entry.origin, &what, advice);
            return None;
        }
        Some(key.to_owned())
    }

    /// Explains why Postfix never finds a key, or returns `None` if it can. `abbreviated` is the
    /// network that a key such as `10.1` stands for.
    fn unreachable_key(
        &self,
        key: &str,
        abbreviated: Option<ipnet::IpNet>,
        role: Role,
    ) -> Option<UnreachableKey> {
        let is_network = key.contains('/') && key.parse::<ipnet::IpNet>().is_ok();
        if is_network || role == Role::Hosts && abbreviated.is_some() {
            let what = format!("Postfix never finds the network {key} in this kind of table");
            let advice = "The line is now a comment. Remove the # if you want it to take effect.";
            return Some(UnreachableKey { what, advice });
        }
        if role == Role::LocalAliases && key.contains('@') {
            let what =
                format!("Postfix never finds {key}, because it looks up only the local part");
            let advice = "The line is now a comment. Remove the # if you want it to take effect.";
            return Some(UnreachableKey { what, advice });
        }

        // If `parent_domain_matches_subdomains` names the feature, Postfix looks up the parent of
        // `a.example.org` as `example.org`, and never as `.example.org`. The empty name is in no
        // such list, so the other roles keep their keys.
        let feature = match role {
            Role::Access | Role::EarlyAccess => "smtpd_access_maps",
            Role::Members => "relay_domains",
            _ => "",
        };
        if key.starts_with('.') && self.matches_subdomains(feature) {
            let what = format!(
                "Postfix never finds {key}, because parent_domain_matches_subdomains names {feature}"
            );
            let advice =
                "The line is now a comment. A key without the dot matches the subdomains too.";
            return Some(UnreachableKey { what, advice });
        }
        None
    }
}

/// Describes a table that cannot be read. The name of a table without a source file may contain
/// a password, so only its type is shown.
pub(super) fn describe_missing(parameter: &str, spec: &str, error: &TableError) -> String {
    match error {
        TableError::File(_) => format!("{parameter}: {error}"),
        TableError::Type(kind) if type_and_name(spec).1.contains(['{', '=']) => {
            format!("{parameter}: {kind}:{{…}} was not translated: {error}")
        }
        TableError::Type(_) | TableError::Query { .. } => {
            format!("{parameter}: {spec} was not translated: {error}")
        }
    }
}

/// Whether a POSIX pattern that a policy refuses can match in Postfix. A back reference can, and so
/// can an alternative to, or the negation of, a part that matches nothing, such as `\d`.
fn may_match_in_postfix(pattern: &str) -> bool {
    let has_reference =
        pattern.as_bytes().windows(2).any(|pair| matches!(pair, [b'\\', b'1'..=b'9']));
    has_reference || pattern.contains('|') || pattern.trim_start_matches("if ").starts_with('!')
}

/// Removes an extension that names the type of a table.
fn stem(name: &str) -> &str {
    let types = [".regexp", ".regex", ".re", ".pcre", ".cidr", ".hash", ".txt", ".map", ".cf"];
    types.iter().find_map(|extension| name.strip_suffix(extension)).unwrap_or(name)
}

/// Whether a table has keys such as `.example.org` or `10.1`, whose meaning depends on its role.
fn has_ambiguous_keys(table: &Table) -> bool {
    table.entries.iter().any(|entry| match &entry.key {
        Key::Text(key) if key.parse::<std::net::IpAddr>().is_ok() => false,
        Key::Text(key) => key.starts_with('.') || cidr::abbreviated(key).is_some(),
        _ => false,
    })
}

/// Formats rows so that their values form a column. Each row comes with the index of its entry.
fn aligned(rows: &[(Row, usize)]) -> TableLines {
    let with_values = rows.iter().filter(|(row, _)| !row.value.is_empty());
    let widths = with_values.map(|(row, _)| row.key.chars().count());
    let width = widths.filter(|width| *width <= KEY_WIDTH_MAX).max().unwrap_or(0);

    let mut lines = Vec::new();
    for (Row { key, value }, index) in rows {
        let line = format!("{key:width$}  {value}");
        lines.push((line.trim_end().to_owned(), Some(*index)));
    }
    lines
}
