//! Warns about entries of tables that a lookup cannot reach. Keys that [`super::dead_keys`]
//! already reports as errors are skipped.
//!
//! While the policy is compiled, each place that reads a table is noted as a [`Lookup`], with the
//! kind of text that it asks about. Each key is then compared with the lookups of its table. It is
//! unreachable if none of them tries keys of its [`Form`], or if no valid text can equal it. The
//! rules of a pattern table are judged by examples of what they match.

use ppsw_base::Glob;
use ppsw_mail::AddrSpec;

use super::{
    dead_keys::{REPORTED_MAX, TableUses},
    example::Example,
    item_syntax,
    list::Kind,
    lookup::{Form, Lookup, Use},
    template::{Piece, Placeholder, Template},
    text_syntax,
};
use crate::{
    limits::CONFIGURATION_ERRORS_MAX,
    tables::{Expression, NULL_SENDER, Order, TableError, Tables, line::net},
};

/// The tables in which the nodes look up logins, whatever the policy does with them.
const READ_BY_NODES: [&str; 5] =
    ["users/passwd", "users/send_as", "users/settings", "users/helpdesk", "users/console"];

/// A warning about one line of a table.
struct LineFault {
    line: usize,
    what: String,
}

impl TableUses {
    /// Notes that a list of this kind contains a table.
    pub(super) fn add_list(&mut self, table: &str, kind: Kind, usage: Use) {
        let table = Glob::new(table);
        self.push(Lookup { table, usage, subject: Some(kind), shape: None, is_list: true });
    }

    /// Notes a search for the value of an entry.
    pub(super) fn add_search(&mut self, table: &str, order: Order) {
        let subject = match order {
            Order::Exact => None,
            Order::Address | Order::Access(_) | Order::Transport(_) => Some(Kind::Addresses),
            Order::Domain(_) => Some(Kind::Domains),
            Order::Host(_) => Some(Kind::Hosts),
        };
        let usage = Use::Search(order);
        self.push(Lookup { table: Glob::new(table), usage, subject, shape: None, is_list: false });
    }

    /// Notes the lookups in a template.
    pub(super) fn add_lookups(&mut self, template: &Template) {
        for piece in template.all_pieces() {
            match piece {
                Piece::Search { search, .. } => {
                    search.tables.iter().for_each(|table| self.add_search(table, search.order));
                }
                Piece::Table { table, key } => self.push(lookup_of(table, key)),
                _ => {}
            }
        }
    }

    fn push(&mut self, lookup: Lookup) {
        if !self.lookups.contains(&lookup) {
            self.lookups.push(lookup);
        }
    }

    /// Returns a warning for each entry that no lookup can reach, up to a limit.
    pub(crate) fn unreachable_keys(&self, tables: &Tables) -> Vec<TableError> {
        let mut names: Vec<&str> = tables.names().filter(|name| *name != "addrparams").collect();
        names.sort_unstable();
        let mut warnings = Vec::new();
        for name in names {
            let lookups: Vec<&Lookup> =
                self.lookups.iter().filter(|it| it.table.matches(name)).collect();
            if lookups.is_empty() || warnings.len() >= CONFIGURATION_ERRORS_MAX {
                continue;
            }
            self.warn_about_table(tables, name, &lookups, &mut warnings);
        }
        warnings
    }

    /// Adds up to [`REPORTED_MAX`] warnings about one table, which `lookups` read.
    fn warn_about_table(
        &self,
        tables: &Tables,
        name: &str,
        lookups: &[&Lookup],
        warnings: &mut Vec<TableError>,
    ) {
        let file = if name.contains('/') { name.to_owned() } else { format!("tables/{name}") };
        let entries = tables.entries(name).filter(|(key, ..)| !self.is_error(name, key));
        let entry_faults = entries.filter_map(|(key, value, line)| {
            let what = key_fault(name, key, lookups).or_else(|| value_fault(value))?;
            Some(LineFault { line, what })
        });
        let faults = entry_faults.chain(pattern_faults(tables, name, lookups));
        for LineFault { line, what } in faults.take(REPORTED_MAX) {
            warnings.push(TableError { file: file.clone(), line, what });
        }
    }
}

/// Describes the lookup `{table:TABLE:KEY}`. A key that is a single placeholder has a known kind.
/// Any other has a *shape*: a pattern that all its texts match.
///
/// For example, the key `owner-{local_part}` has the shape `owner-*`, so this lookup can reach the
/// entry `owner-staff`, but not `staff`.
fn lookup_of(table: &Template, key: &Template) -> Lookup {
    let mut lookup = Lookup {
        table: pattern_of(table),
        usage: Use::Unknown,
        subject: None,
        shape: None,
        is_list: false,
    };
    match key.pieces() {
        [Piece::Placeholder(placeholder)] => {
            lookup.usage = Use::Key(*placeholder);
            lookup.subject = kind_of(*placeholder);
        }
        pieces => {
            lookup.shape = Some((pattern_of(key), pieces.iter().any(may_have_star)));
        }
    }
    lookup
}

/// Whether a piece can put a literal star into a key.
fn may_have_star(piece: &Piece) -> bool {
    match piece {
        Piece::Text(text) => text.contains('*'),
        Piece::Placeholder(_) | Piece::Wildcard(_) => false,
        // A variable or the value of another entry may be anything.
        _ => true,
    }
}

/// Returns a template with a star for each placeholder. A literal star stands only for itself.
fn pattern_of(template: &Template) -> Glob {
    let mut pattern = String::new();
    for piece in template.pieces() {
        match piece {
            Piece::Text(text) => pattern.push_str(&glob_literal(text)),
            _ => pattern.push('*'),
        }
    }
    Glob::new(&pattern)
}

/// Folds the case of a text, and hides its stars from [`Glob`].
///
/// Each star becomes a NUL character. Both the pattern and the key pass through here, so a literal
/// star in one still equals a literal star in the other.
fn glob_literal(key: &str) -> String {
    key.to_lowercase().replace('*', "\0")
}

/// Returns the kind of text that a placeholder stands for, if that is known.
const fn kind_of(placeholder: Placeholder) -> Option<Kind> {
    use Placeholder as P;
    match placeholder {
        P::Address | P::Sender | P::Author => Some(Kind::Addresses),
        P::Domain | P::SenderDomain | P::AuthorDomain | P::ClientName => Some(Kind::Domains),
        P::LocalPart | P::SenderLocalPart => Some(Kind::LocalParts),
        P::Client | P::Server | P::Helo => Some(Kind::Hosts),
        _ => None,
    }
}

/// Whether a lookup tries keys that look like this one.
fn reaches(lookup: &Lookup, key: &str) -> bool {
    match &lookup.shape {
        Some((pattern, has_star)) => {
            pattern.matches(&glob_literal(key)) && (*has_star || !key.contains('*'))
        }
        None => lookup.usage.finds(Form::of(key)),
    }
}

/// Describes why the lookups of a table cannot find a key, and how to correct it.
fn key_fault(table: &str, key: &str, lookups: &[&Lookup]) -> Option<String> {
    let form = Form::of(key);
    if READ_BY_NODES.contains(&table) && matches!(form, Form::Word | Form::Address | Form::Ip) {
        return None;
    }
    let reaching: Vec<&Lookup> = lookups.iter().copied().filter(|it| reaches(it, key)).collect();
    if reaching.is_empty() {
        let is_composed = lookups.iter().any(|lookup| lookup.shape.is_some());
        let remedy = match form {
            Form::Word | Form::Address if is_composed => "the policy looks up no key of this form",
            _ => form.remedy(),
        };
        return Some(format!("{key:?} never matches: {remedy}"));
    }
    // A policy may use one table twice: in a list to select the mail, and in a lookup to get a
    // value for it. If only the list understands a key such as `*.example.org`, the mail is
    // selected but its value is missing. That deserves a warning although the key is reachable.
    let needs_values = lookups.iter().any(|lookup| !lookup.is_list);
    if needs_values && reaching.iter().all(|lookup| lookup.is_list) && form != Form::Word {
        return Some(only_found_by_list(table, key));
    }

    // The key is unreachable only if its syntax suits none of the lookups.
    let mut fault = None;
    for lookup in reaching {
        fault = syntax_fault(key, form, lookup);
        if fault.is_none() {
            break;
        }
    }
    fault
}

/// Words the warning about a key that a list finds, but the lookup of its value does not.
fn only_found_by_list(table: &str, key: &str) -> String {
    let remedy = match key.strip_prefix("*.") {
        Some(parent) => format!(
            "write {parent:?}, with search=\"domain\" in the list and {{search:domain:{table}:KEY}} for the value"
        ),
        None => "look the value up in the same way as the list, with {search:ORDER:TABLE:KEY}"
            .to_owned(),
    };
    format!("{key:?} matches in a list, but the lookup of its value does not find it; {remedy}")
}

/// Describes why no text that a lookup asks about can equal a key.
fn syntax_fault(key: &str, form: Form, lookup: &Lookup) -> Option<String> {
    let kind = lookup.subject?;
    match lookup.usage {
        // Tables of TLS policies have next hops as keys, such as `[gw.example]:587`.
        Use::Search(Order::Domain(_)) if !lookup.is_list && key.contains(['[', ':']) => None,
        Use::Search(Order::Host(_)) if form == Form::Word && !key.contains(['*', '!']) => {
            host_fault(key)
        }
        _ => name_fault(key, form, kind),
    }
}

/// Checks a key that a search for hosts should find: a name, an IP address, or the start of one.
fn host_fault(key: &str) -> Option<String> {
    let is_start_of_ipv4 = key.split('.').all(|octet| octet.parse::<u8>().is_ok());
    let looks_like_ipv6 = key.contains(':') && !key.contains('[');
    if is_start_of_ipv4 || looks_like_ipv6 || item_syntax::is_valid(Kind::Hosts, key) {
        return None;
    }
    let what =
        "expected a host name, an IP address without brackets, or a network like 192.0.2.0/24";
    Some(format!("{key:?} never matches: {what}"))
}

/// Checks the local part or the domain that a key names, for a lookup of texts of this kind.
fn name_fault(key: &str, form: Form, kind: Kind) -> Option<String> {
    let name = match form {
        Form::Word if kind == Kind::LocalParts => {
            return if key.contains('*') { Some(no_wildcard_warning(key)) } else { None };
        }
        // A search for an address also tries its local part.
        Form::Word
            if kind == Kind::Addresses
                && item_syntax::is_valid(Kind::LocalParts, key)
                && !key.contains('*') =>
        {
            return None;
        }
        Form::Word => key,
        Form::Dotted | Form::Wildcard => key.trim_start_matches('*').trim_start_matches('.'),
        // Pass the whole key on, so that `domain_fault` sees the `!` and explains the mistake.
        Form::Address | Form::CatchAll if key.starts_with('!') => key,
        Form::Address | Form::CatchAll if key.contains("*@") => {
            return Some(no_wildcard_warning(key));
        }
        Form::Address | Form::CatchAll => AddrSpec::new(key).domain(),
        _ => return None,
    };
    domain_fault(key, name)
}

/// Checks `name`, the part of `key` that should be a domain or a host name.
fn domain_fault(key: &str, name: &str) -> Option<String> {
    if name.starts_with('!') {
        return Some(format!(
            "{key:?} never matches: a key cannot be negated; put the exception into the list, before the table"
        ));
    }
    if name.contains('*') {
        return Some(no_wildcard_warning(key));
    }
    if item_syntax::is_valid(Kind::Domains, name) {
        return None;
    }
    Some(format!(
        "{key:?} never matches: expected a domain or host name, one on each line, but found {name:?}"
    ))
}

fn no_wildcard_warning(key: &str) -> String {
    format!("{key:?} never matches: * is no wildcard here; use a table in patterns/")
}

/// Whether any of the lookups may ask about a text of one of these kinds.
fn may_ask_about(lookups: &[&Lookup], kinds: &[Kind]) -> bool {
    lookups.iter().any(|lookup| lookup.subject.is_none_or(|kind| kinds.contains(&kind)))
}

/// Finds the rules of a pattern table that match no text of the kinds that it is asked about.
fn pattern_faults(tables: &Tables, name: &str, lookups: &[&Lookup]) -> Vec<LineFault> {
    let sees_addresses = may_ask_about(lookups, &[Kind::Addresses, Kind::LocalParts]);
    let sees_names = may_ask_about(lookups, &[Kind::Domains, Kind::Hosts, Kind::LocalParts]);
    let sees_hosts = may_ask_about(lookups, &[Kind::Hosts]);
    let are_all_searches = lookups
        .iter()
        .all(|lookup| matches!(lookup.usage, Use::Search(order) if order != Order::Exact));
    // A search looks up the null sender as `<>`, and an exact lookup as the empty text.
    let null_sender = if are_all_searches { NULL_SENDER } else { "" };

    let mut faults = Vec::new();
    let has_known_subject = lookups.iter().any(|lookup| lookup.subject.is_some());
    for rule in tables.pattern_rules(name) {
        if has_known_subject
            && let Some(fault) =
                rule.expressions.iter().find_map(|(it, _)| item_syntax::loose_dot(it))
        {
            faults.push(LineFault { line: rule.line, what: format!("{}: {fault}", rule.text) });
        }
        // A rule without any expression may be a network. Otherwise, we judge by its first
        // expression, whose flag is `true` if it must match. A negated one is skipped, because it
        // applies to exactly those texts that it does not match.
        let remedy = match rule.expressions.first() {
            None if net(rule.text).is_some() && !sees_hosts => Form::Net.remedy(),
            Some((expression, true)) if !sees_addresses && needs_at_sign(expression) => {
                "the policy looks up no addresses in this table, so remove the @ and what precedes it"
            }
            Some((expression, true))
                if !sees_names && !matches_address(expression, null_sender) =>
            {
                "patterns see the whole address, so write /@DOMAIN$/, or /^<>$/ for the null sender"
            }
            _ => continue,
        };
        let what = format!("{} never matches: {remedy}", rule.text);
        faults.push(LineFault { line: rule.line, what });
    }
    faults
}

/// Whether all examples for an expression contain `@`.
fn needs_at_sign(expression: &Expression) -> bool {
    let examples = Example::of_expression(expression);
    !examples.is_empty() && examples.iter().all(|example| example.contains('@'))
}

/// Whether an expression may match an address. It may if no example for it is known.
fn matches_address(expression: &Expression, null_sender: &str) -> bool {
    let examples = Example::of_expression(expression);
    // A repetition such as `.*` may cover the `@` of an address, although none of our examples has
    // one there. We give such an expression the benefit of the doubt rather than warn wrongly.
    let has_wildcard = expression.sources().any(|source| source.contains(['*', '+', '{']));
    has_wildcard
        || examples.is_empty()
        || expression.is_match(null_sender)
        || examples.iter().any(|example| matches_within_address(expression, example))
}

/// Whether an example for an expression is an address, or still matches as either half of one.
fn matches_within_address(expression: &Expression, example: &str) -> bool {
    example.contains('@')
        || expression.is_match(&format!("x@{example}"))
        || expression.is_match(&format!("{example}@x"))
}

/// Describes a variable of another mail server in a value, where it would become part of an address.
fn value_fault(value: &str) -> Option<String> {
    let has_macro = value.split([' ', ',']).any(is_address_with_macro);
    let is_address_or_key = false;
    let has_variable = text_syntax::exim_variable(value, is_address_or_key).is_some();
    let what = "a value has no variables; use a router with placeholders, or a table in patterns/";
    if has_macro || has_variable { Some(format!("{value:?}: {what}")) } else { None }
}

fn is_address_with_macro(word: &str) -> bool {
    word.contains('@') && ["%1", "%2", "%s", "%u"].iter().any(|start| word.starts_with(start))
}
