//! Warns about entries of tables that a lookup cannot reach, although `dead_keys` lets them pass.

use ppsw_base::Glob;
use ppsw_mail::AddrSpec;

use super::{
    dead_keys::{REPORTED_MAX, Uses},
    example::Example,
    item_syntax,
    list::Kind,
    lookup::{Form, Lookup, Use},
    template::{Piece, Placeholder, Template},
};
use crate::{
    limits::CONFIGURATION_ERRORS_MAX,
    tables::{Order, TableError, Tables, line::net},
};

impl Uses {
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

    /// Returns a warning for each such entry, up to a limit.
    pub(crate) fn unreachable_keys(&self, tables: &Tables) -> Vec<TableError> {
        let mut names: Vec<&str> = tables.names().filter(|name| *name != "addrparams").collect();
        names.sort_unstable();
        let mut found = Vec::new();
        for name in names {
            let lookups: Vec<&Lookup> =
                self.lookups.iter().filter(|it| it.table.matches(name)).collect();
            if lookups.is_empty() || found.len() >= CONFIGURATION_ERRORS_MAX {
                continue;
            }
            let file = if name.contains('/') { name.to_owned() } else { format!("tables/{name}") };
            let keys = tables.entries(name).filter(|(key, ..)| !self.is_error(name, key));
            let faults =
                keys.filter_map(|(key, _, line)| Some((line, key_fault(name, key, &lookups)?)));
            let faults = faults.chain(pattern_faults(tables, name, &lookups)).take(REPORTED_MAX);
            found.extend(faults.map(|(line, what)| TableError { file: file.clone(), line, what }));
        }
        found
    }
}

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
            // A variable or the value of another entry may be anything.
            let may_have_star = |piece: &Piece| match piece {
                Piece::Text(text) => text.contains('*'),
                Piece::Placeholder(_) | Piece::Wildcard(_) => false,
                _ => true,
            };
            lookup.shape = Some((pattern_of(key), pieces.iter().any(may_have_star)));
        }
    }
    lookup
}

/// Returns a template with a star for each placeholder. A literal star stands only for itself.
fn pattern_of(template: &Template) -> Glob {
    let text = |piece: &Piece| match piece {
        Piece::Text(text) => comparable(text),
        _ => "*".to_owned(),
    };
    Glob::new(&template.pieces().iter().map(text).collect::<String>())
}

fn comparable(key: &str) -> String {
    key.to_lowercase().replace('*', "\0")
}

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

fn reaches(lookup: &Lookup, key: &str) -> bool {
    match &lookup.shape {
        Some((pattern, has_star)) => {
            pattern.matches(&comparable(key)) && (*has_star || !key.contains('*'))
        }
        None => lookup.usage.finds(Form::of(key)),
    }
}

fn key_fault(table: &str, key: &str, lookups: &[&Lookup]) -> Option<String> {
    let form = Form::of(key);
    // The nodes look up logins in the tables of users themselves.
    if table.starts_with("users/") && matches!(form, Form::Word | Form::Address | Form::Ip) {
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
    let needs_values = lookups.iter().any(|lookup| !lookup.is_list);
    if needs_values && reaching.iter().all(|lookup| lookup.is_list) && form != Form::Word {
        let remedy = match key.strip_prefix("*.") {
            Some(parent) => format!(
                "write {parent:?}, with search=\"domain\" in the list and {{search:domain:{table}:KEY}} for the value"
            ),
            None => "look the value up in the same way as the list, with {search:ORDER:TABLE:KEY}"
                .to_owned(),
        };
        return Some(format!(
            "{key:?} matches in a list, but the lookup of its value does not find it; {remedy}"
        ));
    }
    let mut faults = reaching.iter().map(|lookup| syntax_fault(key, form, lookup.subject?));
    faults.try_fold(String::new(), |_, fault| fault)
}

/// Describes why no text of this kind can equal a key.
fn syntax_fault(key: &str, form: Form, kind: Kind) -> Option<String> {
    let name = match form {
        Form::Word if kind == Kind::LocalParts => {
            let is_pattern = key.contains('*');
            return is_pattern.then(|| no_wildcard(key));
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
        Form::Address | Form::CatchAll if key.starts_with('!') => key,
        Form::Address | Form::CatchAll if key.contains("*@") => return Some(no_wildcard(key)),
        Form::Address | Form::CatchAll => AddrSpec::new(key).domain(),
        _ => return None,
    };
    if name.starts_with('!') {
        return Some(format!(
            "{key:?} never matches: a key cannot be negated; put the exception into the list, before the table"
        ));
    }
    if name.contains('*') {
        return Some(no_wildcard(key));
    }
    let is_valid = item_syntax::is_valid(Kind::Domains, name);
    (!is_valid).then(|| format!("{key:?} never matches: expected a domain or host name, but found {name:?}; write one key on each line"))
}

fn no_wildcard(key: &str) -> String {
    format!("{key:?} never matches: * is no wildcard here; use a table in patterns/")
}

/// Finds the rules of a pattern table that need an address or a network, if it is asked about neither.
fn pattern_faults(tables: &Tables, name: &str, lookups: &[&Lookup]) -> Vec<(usize, String)> {
    let may_be = |kinds: &[Kind]| {
        lookups.iter().any(|it| it.subject.is_none_or(|kind| kinds.contains(&kind)))
    };
    let mut faults = Vec::new();
    if !may_be(&[Kind::Addresses, Kind::LocalParts]) {
        for rule in tables.expressions(name).into_iter().filter(|rule| !rule.is_negated) {
            let (examples, _) =
                Example::of_regex(rule.expression.sources().next().unwrap_or_default());
            if !examples.is_empty() && examples.iter().all(|example| example.text().contains('@')) {
                let what = "the policy looks up no addresses in this table, so remove the @ and what precedes it";
                faults.push((rule.line, format!("{} never matches: {what}", rule.text)));
            }
        }
    }
    if tables.is_patterns(name) && !may_be(&[Kind::Hosts]) {
        for (key, _, line) in tables.values(name).filter(|(key, ..)| net(key).is_some()) {
            faults.push((line, format!("{key:?} never matches: {}", Form::Net.remedy())));
        }
    }
    faults
}
