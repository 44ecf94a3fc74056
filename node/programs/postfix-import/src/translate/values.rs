//! Translates the values of table entries.
//!
//! The role of a table says whether its values are actions, targets of aliases, routes or levels of
//! TLS. An alias can only lead to addresses here. So `/dev/null`, programs and files are replaced
//! by addresses in *reserved domains*, whose routers discard or defer the mail.

use ppsw_mail::AddrSpec;

use super::{
    labels::argument_of,
    site::{Role, Site, UNFINISHED},
    tls::NO_NAME,
};
use crate::{
    read::{
        source::{self, File},
        table::{Entry, Key},
        text::first_word,
    },
    report::Origin,
};

/// Aliases lead into this domain if their mail is thrown away.
pub(super) const DISCARDED: &str = "discarded.invalid";
/// Aliases lead into this domain if their target could not be translated. Its mail waits.
pub(super) const WAITING: &str = "unfinished.invalid";

/// Maximum number of `:include:` files for one alias. More is probably a loop.
const INCLUDES_MAX: usize = 100;

/// The actions of access(5) that mean the same in a policy.
const ACTIONS: [&str; 14] = [
    "ok",
    "relay",
    "dunno",
    "reject",
    "defer",
    "defer_if_permit",
    "defer_if_reject",
    "discard",
    "hold",
    "redirect",
    "bcc",
    "prepend",
    "warn",
    "info",
];

impl Site<'_> {
    /// Returns the value that an entry gets in the translated table.
    pub(super) fn translate_value(&mut self, entry: &Entry, role: Role) -> String {
        let is_map = !matches!(entry.key, Key::Pattern(_));
        let filter = argument_of(entry, "filter");
        let value = match role {
            Role::Access | Role::HeaderChecks if let Some(target) = filter => {
                self.label_action(entry, target, role)
            }
            Role::Members | Role::Hosts => "OK".to_owned(),
            Role::Plain | Role::RelayHosts => entry.value.clone(),
            Role::VirtualAliases | Role::LocalAliases => self.translate_alias(entry, role),
            Role::Access => self.translate_action(entry),
            Role::EarlyAccess => self.early_action(entry),
            Role::Unenforced if entry.value.eq_ignore_ascii_case("reject") => "DUNNO".to_owned(),
            Role::Unenforced => self.translate_action(entry),
            Role::HeaderChecks => entry.value.clone(),
            Role::Transports => self.translate_route(entry),
            Role::TlsPolicy => self.tls_policy(entry),
        };
        // In a map, the first colon would count as the separator.
        if is_map && value.starts_with(':') { format!(": {value}") } else { value }
    }

    /// Returns the value that keeps mail from getting past an entry that is not understood.
    pub(super) fn substitute(&mut self, role: Role) -> Option<String> {
        match role {
            Role::Access | Role::EarlyAccess | Role::Unenforced => {
                Some(format!("451 {UNFINISHED}"))
            }
            Role::HeaderChecks => Some("HOLD The action of this check was not imported".to_owned()),
            Role::VirtualAliases | Role::LocalAliases => Some(self.reserved_address(WAITING)),
            Role::Transports => Some(format!("retry:{UNFINISHED}")),
            Role::TlsPolicy => Some(format!("verify match={NO_NAME}")),
            Role::Members | Role::Hosts | Role::Plain | Role::RelayHosts => None,
        }
    }

    /// Returns an address in a reserved domain, and records that the domain needs its router.
    fn reserved_address(&mut self, domain: &'static str) -> String {
        self.reserved_domains.insert(domain);
        format!("nobody@{domain}")
    }

    /// Translates a value of an access table. A list of restrictions becomes an ACL.
    pub(super) fn translate_action(&mut self, entry: &Entry) -> String {
        let word = first_word(&entry.value).0.to_ascii_lowercase();
        let is_number = !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit());
        if matches!(word.as_str(), "" | "permit") {
            return "OK".to_owned();
        }
        if is_number || ACTIONS.contains(&word.as_str()) {
            return entry.value.clone();
        }
        self.restrictions_in_table(&entry.value, &entry.origin)
    }

    /// Translates the targets of an alias, with the content of `:include:` files.
    fn translate_alias(&mut self, entry: &Entry, role: Role) -> String {
        let is_local = role == Role::LocalAliases;
        let key = if let Key::Text(key) = &entry.key { key.as_str() } else { "" };
        let mut targets = Vec::new();
        let mut pending = vec![(entry.value.clone(), entry.origin.clone())];
        let mut include_count = 0;
        while let Some((text, origin)) = pending.pop() {
            for item in split_alias_targets(&text) {
                let unquoted = item.trim_matches('"');
                if is_local
                    && include_count < INCLUDES_MAX
                    && let Some(path) = unquoted.strip_prefix(":include:")
                    && let Ok(file) = source::open(self.directory, path.trim())
                {
                    include_count += 1;
                    pending.extend(included_lines(&file).into_iter().rev());
                } else {
                    targets.push(self.translate_alias_target(key, item, role, &origin));
                }
            }
        }

        self.record_local_alias(key, role, &targets);
        targets.join(", ")
    }

    /// Returns the address for one target of the alias `key`. An `:include:` gets here only if it
    /// was not expanded.
    fn translate_alias_target(
        &mut self,
        key: &str,
        item: &str,
        role: Role,
        origin: &Origin,
    ) -> String {
        let is_local = role == Role::LocalAliases;
        let unquoted = item.trim_matches('"');
        if is_local && unquoted == "/dev/null" {
            self.reserved_address(DISCARDED)
        } else if is_local && unquoted.starts_with(['|', '/', ':']) {
            let what = format!(
                "the alias {key} delivers to {unquoted}, a program or a file that is not available"
            );
            let advice = "Its mail waits. Give it an address, and a router with a pipe transport for a program.";
            self.report.attention(origin, &what, advice);
            self.reserved_address(WAITING)
        } else {
            // A line without `@` in its key may only declare a virtual alias domain.
            let is_declaration = !is_local && key.contains('.') && !key.contains('@');
            let origin = if is_declaration { None } else { Some(origin) };
            self.complete_target(item, role, origin)
        }
    }

    /// Records in `alias_keys` that a local address has an alias, unless it is its own target.
    fn record_local_alias(&mut self, key: &str, role: Role, targets: &[String]) {
        let (local, domain) = AddrSpec::new(key).parts_or("");
        let leads_to_itself = targets
            .iter()
            .any(|target| target.eq_ignore_ascii_case(local) || target.eq_ignore_ascii_case(key));
        if (domain.is_empty() || self.is_local_domain(domain)) && !leads_to_itself {
            self.alias_keys.insert((local.to_owned(), role));
        }
    }

    /// Returns a target of an alias, with `mydomain` appended where Postfix would append it. If
    /// `origin` is given, a target in a local domain is also recorded in `local_targets`.
    fn complete_target(&mut self, item: &str, role: Role, origin: Option<&Origin>) -> String {
        let address = item.trim_start_matches('\\');
        let myorigin = self.myorigin.clone();
        let (local, domain) = AddrSpec::new(address).parts_or(&myorigin);
        let is_literal = !local.is_empty() && !address.contains('$');
        if let Some(origin) = origin
            && is_literal
            && self.is_local_domain(domain)
        {
            self.local_targets
                .entry((local.to_lowercase(), role))
                .or_insert_with(|| origin.clone());
        }
        let has_unqualified_domain =
            address.contains('@') && !domain.contains(['.', '[', '$', '>']);
        if has_unqualified_domain && self.main.is_yes("append_dot_mydomain") {
            return format!("{address}.{}", self.main.text("mydomain"));
        }
        address.to_owned()
    }
}

/// Returns the lines of an `:include:` file that are not comments.
fn included_lines(file: &File) -> Vec<(String, Origin)> {
    let mut lines = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        if !line.trim_start().starts_with('#') {
            lines.push((line.to_owned(), Origin::new(&file.name, index + 1)));
        }
    }
    lines
}

/// Splits a text outside quotes and parentheses, and drops the pieces that are comments.
fn split_unquoted(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    let mut depth = 0_usize;
    let pieces = text.split(move |c| {
        match c {
            '"' => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if !quoted => depth = depth.saturating_sub(1),
            _ => {}
        }
        !quoted && depth == 0 && is_separator(c)
    });
    pieces.map(str::trim).filter(|piece| !piece.is_empty() && !piece.starts_with('('))
}

/// Splits a list of addresses at commas and white space. Quotes, and a name before an address in
/// angle brackets, keep words together. Comments are removed.
fn split_alias_targets(text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for piece in split_unquoted(text, |c| c == ',') {
        if piece.starts_with(['|', ':']) {
            // A command or an `:include:` may contain spaces, so it stays in one piece.
            found.push(piece);
        } else if let Some(unclosed) = piece.strip_suffix('>')
            && let Some((_name, address)) = unclosed.rsplit_once('<')
        {
            found.push(address);
        } else {
            found.extend(split_unquoted(piece, char::is_whitespace));
        }
    }
    found
}
