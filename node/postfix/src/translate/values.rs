//! Translates the values of table entries.

use ppsw_mail::AddrSpec;

use super::{
    labels::argument_of,
    site::{Role, Site, UNFINISHED},
    tls::NO_NAME,
};
use crate::{
    read::{
        source,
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
    pub(super) fn value(&mut self, entry: &Entry, role: Role) -> String {
        let is_map = !matches!(entry.key, Key::Pattern(_));
        let filter = argument_of(entry, "filter");
        let value = match role {
            Role::Access | Role::HeaderChecks if let Some(target) = filter => {
                self.label_action(entry, target, role)
            }
            Role::Members | Role::Hosts => "OK".to_owned(),
            Role::Plain | Role::RelayHosts => entry.value.clone(),
            Role::VirtualAliases | Role::LocalAliases => self.aliases(entry, role),
            Role::Access => self.action(entry),
            Role::EarlyAccess => self.early_action(entry),
            Role::Unenforced if entry.value.eq_ignore_ascii_case("reject") => "DUNNO".to_owned(),
            Role::Unenforced => self.action(entry),
            Role::HeaderChecks => entry.value.clone(),
            Role::Transports => self.route(entry),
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
            Role::VirtualAliases | Role::LocalAliases => Some(self.reserved(WAITING)),
            Role::Transports => Some(format!("retry:{UNFINISHED}")),
            Role::TlsPolicy => Some(format!("verify match={NO_NAME}")),
            Role::Members | Role::Hosts | Role::Plain | Role::RelayHosts => None,
        }
    }

    fn reserved(&mut self, domain: &'static str) -> String {
        self.reserved_domains.insert(domain);
        format!("nobody@{domain}")
    }

    /// Translates a value of an access table. A list of restrictions becomes an ACL.
    pub(super) fn action(&mut self, entry: &Entry) -> String {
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

    fn aliases(&mut self, entry: &Entry, role: Role) -> String {
        let is_local = role == Role::LocalAliases;
        let key = if let Key::Text(key) = &entry.key { key.as_str() } else { "" };
        let mut targets = Vec::new();
        let mut pending = vec![(entry.value.clone(), entry.origin.clone())];
        let mut includes = 0;
        while let Some((text, origin)) = pending.pop() {
            for item in items(&text) {
                let bare = item.trim_matches('"');
                let path = bare.strip_prefix(":include:").filter(|_| is_local);
                let file = path.filter(|_| includes < INCLUDES_MAX);
                if let Some(Ok(file)) = file.map(|path| source::open(self.directory, path.trim())) {
                    includes += 1;
                    let lines = file.text.lines().enumerate();
                    let lines = lines.filter(|(_, line)| !line.trim_start().starts_with('#'));
                    let at = |index: usize| Origin::new(&file.name, index + 1);
                    let lines: Vec<_> =
                        lines.map(|(index, line)| (line.to_owned(), at(index))).collect();
                    pending.extend(lines.into_iter().rev());
                } else if is_local && bare == "/dev/null" {
                    targets.push(self.reserved(DISCARDED));
                } else if is_local && bare.starts_with(['|', '/', ':']) {
                    let what = format!(
                        "the alias {key} delivers to {bare}, a program or a file that is not available"
                    );
                    let advice = "Its mail waits. Give it an address, and a router with a pipe transport for a program.";
                    self.report.attention(&origin, &what, advice);
                    targets.push(self.reserved(WAITING));
                } else {
                    // A line without `@` in its key may only declare a virtual alias domain.
                    let is_declaration = !is_local && key.contains('.') && !key.contains('@');
                    targets.push(self.target(item, role, (!is_declaration).then_some(&origin)));
                }
            }
        }
        let (local, domain) = AddrSpec::new(key).parts_or("");
        let is_own =
            |target: &String| [local, key].iter().any(|own| target.eq_ignore_ascii_case(own));
        if (domain.is_empty() || self.is_local_domain(domain)) && !targets.iter().any(is_own) {
            self.alias_keys.insert((local.to_owned(), role));
        }
        targets.join(", ")
    }

    /// Completes a target of an alias, and remembers it if it is local.
    fn target(&mut self, item: &str, role: Role, origin: Option<&Origin>) -> String {
        let address = item.trim_start_matches('\\');
        let myorigin = self.myorigin.clone();
        let (local, domain) = AddrSpec::new(address).parts_or(&myorigin);
        let is_fixed = !local.is_empty() && !address.contains('$');
        if let Some(origin) = origin.filter(|_| is_fixed && self.is_local_domain(domain)) {
            self.local_targets
                .entry((local.to_lowercase(), role))
                .or_insert_with(|| origin.clone());
        }
        let is_short = address.contains('@') && !domain.contains(['.', '[', '$', '>']);
        if is_short && self.main.yes("append_dot_mydomain") {
            return format!("{address}.{}", self.main.text("mydomain"));
        }
        address.to_owned()
    }
}

/// Splits a list of addresses at commas and white space. Quotes, and a name before an address in
/// angle brackets, keep words together. Comments are removed.
fn items(text: &str) -> Vec<&str> {
    fn split(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = &str> {
        let (mut quoted, mut depth) = (false, 0_usize);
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
    let mut found = Vec::new();
    for piece in split(text, |c| c == ',') {
        match piece.strip_suffix('>').and_then(|piece| piece.rsplit_once('<')) {
            _ if piece.starts_with(['|', ':']) => found.push(piece),
            Some((_, address)) => found.push(address),
            None => found.extend(split(piece, char::is_whitespace)),
        }
    }
    found
}
