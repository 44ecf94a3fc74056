//! Parses the aliases file of a managed mail domain, as its managers write it: one
//! `alias:address[,address…]` in each line.
//!
//! Lines and addresses have the syntax of tables, but managers have less freedom than
//! administrators: each address needs a domain, and each alias a colon. All other lines are
//! reported to them, with line numbers, before anything in the file becomes active.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt::Write as _,
};

use ppsw_mail::{canonical_address, smtp::mailbox_fault};

use crate::{
    files,
    limits::{self, CONFIGURATION_ERRORS_MAX, TABLE_LINE_BYTES_MAX},
    route::redirect::{Item, items},
    tables::{
        Tables,
        line::{self, Kind, folded},
    },
};

/// Maximum number of aliases in a domain. A whole university has fewer people.
const DOMAIN_ALIASES_MAX: usize = 200_000;

/// Maximum length of an alias with its addresses, which become one line of a table.
const DOMAIN_ALIAS_BYTES_MAX: usize = TABLE_LINE_BYTES_MAX;

/// Aliases that every file must have, so that somebody learns of problems with the domain.
pub const REQUIRED: [&str; 3] = ["postmaster", "webmaster", "abuse"];

/// Aliases from a file without errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aliases {
    /// Entries by local part, in lower case.
    entries: BTreeMap<String, Alias>,
    /// Lines whose alias is also in an earlier line.
    pub duplicates: Vec<Duplicate>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Alias {
    addresses: Vec<String>,
    line: usize,
    /// Length of the line that it becomes in the table.
    bytes: usize,
}

/// An alias that is in two lines. Mail for it goes to the addresses of both.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line}: {alias} is already defined in line {first}; mail for it goes to the addresses in both lines"
)]
pub struct Duplicate {
    pub alias: String,
    pub line: usize,
    /// The line that first defined the alias.
    pub first: usize,
}

/// A line that is not a valid alias.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct LineError {
    pub line: usize,
    pub what: String,
}

/// Size of an aliases file, or of the domain's active table (its live copy).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub aliases: usize,
    /// Number of addresses of all aliases together.
    pub addresses: usize,
}

impl Aliases {
    /// Parses a file. Reports all errors at once, up to a limit.
    ///
    /// # Errors
    /// The invalid lines.
    pub fn parse(content: &[u8]) -> Result<Self, Vec<LineError>> {
        let text = files::text(content)
            .map_err(|error| vec![LineError { line: error.line, what: error.what }])?;
        let mut aliases = Self::default();
        let mut errors = Vec::new();
        for (index, line) in text.lines().enumerate() {
            if let Err(what) = aliases.parse_line(index + 1, line) {
                errors.push(LineError { line: index + 1, what });
                if errors.len() == CONFIGURATION_ERRORS_MAX {
                    break;
                }
            }
        }
        if errors.is_empty() { Ok(aliases) } else { Err(errors) }
    }

    /// Returns the aliases in [`REQUIRED`] that are missing.
    pub fn missing(&self) -> Vec<&'static str> {
        REQUIRED.into_iter().filter(|alias| !self.entries.contains_key(*alias)).collect()
    }

    pub fn size(&self) -> Size {
        let addresses = self.entries.values().map(|alias| alias.addresses.len()).sum();
        Size { aliases: self.entries.len(), addresses }
    }

    /// Formats the aliases as a table `domains/DOMAIN/aliases` (docs/reference/tables.md). They are
    /// sorted, so that equivalent files give the same text.
    pub fn to_table(&self) -> String {
        let mut text = String::new();
        for (alias, entry) in &self.entries {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{alias}: {}", entry.addresses.join(", "));
        }
        text
    }

    /// Adds the alias in the line with this number, or returns the reason why it is invalid.
    fn parse_line(&mut self, line: usize, text: &str) -> Result<(), String> {
        let text = line::content(text, Kind::Aliases).unwrap_or_else(|_| text.trim());
        if text.is_empty() {
            return Ok(());
        }
        if let Some(character) = files::control(text) {
            return Err(files::control_character(character));
        }
        let Some((alias, list)) = text.split_once(':') else {
            return Err(format!("expected `alias: address` on one line, found {}", shown(text)));
        };

        let alias = local_part(alias.trim())?;
        let mut addresses = Vec::new();
        for item in list.split(',') {
            addresses.push(address(item.trim())?);
        }
        self.add(alias, addresses, line)
    }

    /// Adds an alias, or more addresses to one that an earlier line has defined.
    fn add(&mut self, alias: String, addresses: Vec<String>, line: usize) -> Result<(), String> {
        if self.entries.len() >= DOMAIN_ALIASES_MAX {
            return Err(format!("a domain has at most {DOMAIN_ALIASES_MAX} aliases"));
        }

        let entry = match self.entries.entry(alias) {
            Entry::Occupied(known) => {
                let first = known.get().line;
                self.duplicates.push(Duplicate { alias: known.key().clone(), line, first });
                known.into_mut()
            }
            Entry::Vacant(vacant) => {
                let bytes = vacant.key().len() + ": ".len();
                vacant.insert(Alias { addresses: Vec::new(), line, bytes })
            }
        };
        entry.add_addresses(addresses)
    }
}

impl Alias {
    /// Adds the addresses that the alias does not have yet.
    fn add_addresses(&mut self, addresses: Vec<String>) -> Result<(), String> {
        for address in addresses {
            if self.addresses.contains(&address) {
                continue;
            }
            self.bytes += address.len() + ", ".len();
            if self.bytes > DOMAIN_ALIAS_BYTES_MAX {
                return Err(format!(
                    "an alias has at most {} bytes of addresses; use a mailing list",
                    DOMAIN_ALIAS_BYTES_MAX
                ));
            }
            self.addresses.push(address);
        }
        Ok(())
    }
}

impl Size {
    /// Returns the size of a domain's live copy, or `None` if it has none.
    pub fn live(tables: &Tables, domain: &str) -> Option<Self> {
        let table = table_name(domain);
        if !tables.has(&table) {
            return None;
        }
        let mut size = Self::default();
        for (_, value, _) in tables.entries(&table) {
            size.aliases += 1;
            size.addresses += addresses_of(value).count();
        }
        Some(size)
    }
}

/// Returns the name of the table with a domain's aliases. Its file has the same path.
pub fn table_name(domain: &str) -> String {
    format!("domains/{domain}/aliases")
}

/// Returns the addresses in the value of an alias.
pub fn addresses_of(value: &str) -> impl Iterator<Item = &str> {
    items(value).into_iter().filter_map(|item| match item {
        Item::Address(address) => Some(address),
        Item::Fail(_) | Item::Forbidden(_) => None,
    })
}

/// Quotes a text from outside, on one line and with limited length.
pub fn shown(text: &str) -> String {
    let truncated: String = text.chars().take(limits::DOMAIN_TEXT_SHOWN).collect();
    let ellipsis = if truncated.len() < text.len() { "…" } else { "" };
    format!("{truncated:?}{ellipsis}")
}

/// Checks an alias, which is the part of an address before the `@`, and converts it to lower case.
///
/// # Errors
/// The reason why it is invalid.
pub fn local_part(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("expected an alias before the colon".to_owned());
    }
    match alias_fault(text) {
        Some(fault) => Err(format!("{} cannot be an alias: {fault}", shown(text))),
        None => Ok(folded(text).into_owned()),
    }
}

fn alias_fault(text: &str) -> Option<String> {
    let fault = if text.contains('@') {
        "omit the @ and the domain"
    } else if text.starts_with('*') {
        "wildcards are not supported; give each address its own line"
    } else if text.contains('"') || files::typographic_quote(text).is_some() {
        "quotation marks are not allowed"
    } else {
        // The syntax check needs a whole address, so add a dummy domain.
        return mailbox_fault(&format!("{text}@alias.invalid"));
    };
    Some(fault.to_owned())
}

/// Checks an address that a manager wrote, and returns it with the canonical form of its domain.
///
/// # Errors
/// The reason why it is invalid.
pub fn address(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("expected an address after the colon and after each comma".to_owned());
    }
    match address_fault(text) {
        Some(fault) => Err(format!("{} cannot be an address: {fault}", shown(text))),
        // Convert the domain to ASCII, because some hosts accept nothing else.
        None if !text.is_ascii() => Ok(canonical_address(text).into_owned()),
        None => Ok(text.to_owned()),
    }
}

fn address_fault(text: &str) -> Option<String> {
    let fault = if text.starts_with(['|', '/', ':', '.']) {
        // Other mail systems would run, write or read these.
        "only addresses are allowed"
    } else if text.starts_with('#') {
        "put a space before the # of a comment"
    } else if text.contains('"') {
        "quotation marks are not allowed"
    } else if !text.contains('@') {
        "add the @ and the domain"
    } else {
        let allow_fail = false;
        return mailbox_fault(text).or_else(|| Item::Address(text).fault(allow_fail));
    };
    Some(fault.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Configuration;

    fn good(text: &str) -> Aliases {
        Aliases::parse(text.as_bytes()).unwrap_or_else(|errors| panic!("{errors:?}"))
    }

    fn tables(text: String) -> Tables {
        let files = [(table_name("d.example"), text.into_bytes())].into();
        Tables::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"))
    }

    #[test]
    fn blanks_and_comments_are_ignored() {
        let aliases = good(
            "\u{feff}# Saint Botolph's\r\n\r\nwebmaster:xyz789@cam.ac.uk\r\n  Postmaster : a@x.example ,b@y.example # both\n\
             \t\nabuse:1@x.example,a#b@x.example #x\n#gone:c@x.example\n",
        );
        assert_eq!(
            aliases.to_table(),
            "abuse: 1@x.example, a#b@x.example\npostmaster: a@x.example, b@y.example\n\
             webmaster: xyz789@cam.ac.uk\n"
        );
        assert_eq!(aliases.size(), Size { aliases: 3, addresses: 5 });
        assert!(aliases.missing().is_empty() && aliases.duplicates.is_empty());
        assert_eq!(good("x:y@z.example").missing(), REQUIRED);
        let both = good("a:b@bücher.example\nA:b@xn--bcher-kva.example");
        assert_eq!(both.to_table(), "a: b@xn--bcher-kva.example\n");
    }

    #[test]
    fn each_invalid_line_is_reported_with_its_number() {
        let lines = [
            ("fred", "expected `alias: address` on one line, found \"fred\""),
            (" ,more@x.example", "expected `alias: address`"),
            (":a@x.example", "expected an alias before the colon"),
            ("a:", "expected an address after the colon"),
            ("a:b@x.example,,c@x.example", "after each comma"),
            ("a:b@x.example,", "after each comma"),
            ("a:fred", "add the @ and the domain"),
            ("a@d.example:b@x.example", "omit the @ and the domain"),
            ("*:b@x.example", "wildcards are not supported"),
            ("two words:b@x.example", "malformed local part"),
            ("\"a\":b@x.example", "quotation marks are not allowed"),
            ("a:\"b c\"@x.example", "quotation marks are not allowed"),
            ("a:b@x..example", "malformed domain"),
            ("a:b@c@x.example", "malformed domain"),
            ("a:b c@x.example", "malformed local part"),
            ("a:#b@x.example", "put a space before the #"),
            ("a: #b@x.example", "an address after the colon"),
            ("a:c@x.example, #b@x.example", "after each comma"),
            ("a:|/bin/sh", "only addresses"),
            ("a:/etc/passwd@x", "only addresses"),
            ("a::include:/etc/passwd", "only addresses"),
            ("a::fail: gone", "only addresses"),
            ("a:A Person <b@x.example>", "malformed"),
            ("a:b@x.example\u{0}", "control character \"\\0\""),
            ("a:b@x.example\u{1b}[2J", "control character"),
            ("a:@r.example:b@x.example", "malformed"),
        ];
        let text: Vec<&str> = lines.iter().map(|(line, _)| *line).collect();
        let errors = Aliases::parse(text.join("\n").as_bytes()).unwrap_err();
        assert_eq!(errors.len(), lines.len(), "{errors:#?}");
        for (number, (error, (line, expected))) in errors.iter().zip(lines).enumerate() {
            assert_eq!(error.line, number + 1, "{line}: {error}");
            assert!(error.what.contains(expected), "{line}: {error}");
        }
        let odd = Aliases::parse("“a”:b@x.example\na:o’b@x.example".as_bytes()).unwrap_err();
        assert!(
            odd[0].what.contains("quotation marks") && odd[1].what.contains("has ’ in it"),
            "{odd:?}"
        );
        let binary = Aliases::parse(b"a:b@x.example\n\xff\xfe:x@y\n").unwrap_err();
        assert_eq!((binary.len(), binary[0].line), (1, 2), "{binary:?}");
        let many = "x\n".repeat(CONFIGURATION_ERRORS_MAX + 5);
        let errors = Aliases::parse(many.as_bytes()).unwrap_err();
        assert_eq!(errors.len(), CONFIGURATION_ERRORS_MAX);
    }

    #[test]
    fn duplicate_alias_gets_the_addresses_of_both_lines() {
        let aliases = good("a:b@x.example\nc:d@x.example\nA:b@x.example,e@x.example");
        assert_eq!(aliases.to_table(), "a: b@x.example, e@x.example\nc: d@x.example\n");
        let told: Vec<String> = aliases.duplicates.iter().map(ToString::to_string).collect();
        assert_eq!(told.len(), 1);
        assert!(told[0].starts_with("line 3: a is already defined in line 1"), "{told:?}");
    }

    #[test]
    fn long_aliases_fit_into_the_table() {
        let address = |n: usize| format!("person{n}@department.example");
        let line = |from: usize, to: usize| {
            let list: Vec<String> = (from..to).map(address).collect();
            format!("all:{}\n", list.join(","))
        };
        let fits = line(0, 1_500);
        let _ = tables(good(&fits).to_table());
        let errors = Aliases::parse((fits + &line(1_500, 9_000)).as_bytes()).unwrap_err();
        assert!(errors[0].to_string().starts_with("line 2: an alias has at most"), "{errors:?}");
    }

    #[test]
    fn size_counts_aliases_and_addresses() {
        let size = |aliases, addresses| Size { aliases, addresses };
        let tables = tables("a: b@x.example, c@x.example\nd: e@x.example\n".to_owned());
        assert_eq!(Size::live(&tables, "d.example"), Some(size(2, 3)));
        assert_eq!(Size::live(&tables, "e.example"), None);
    }

    /// An alias and its addresses, as in the table.
    type Line = (String, Vec<String>);

    fn lines() -> impl Strategy<Value = Vec<Line>> {
        let word = "[a-zA-Z0-9!#$%&'+/=?^_`{|}~.-]{1,12}";
        let alias = word.prop_filter("no comment", |word| !word.starts_with('#'));
        let local = word.prop_filter("no pipe", |word| !word.starts_with(['|', '/', '.', '#']));
        let address = (local, "[a-z0-9]{1,8}(\\.[a-z0-9]{1,8}){0,2}")
            .prop_map(|(local, domain)| format!("{local}@{domain}"));
        prop::collection::vec((alias, prop::collection::vec(address, 1..4)), 0..20)
    }

    proptest! {
        /// The table has the same aliases as the file, whatever blanks and comments the file has.
        #[test]
        #[ignore = "slow"]
        fn file_and_table_have_the_same_aliases(lines in lines(), blank in "[ \t]{0,2}") {
            let mut text = String::new();
            let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for (alias, addresses) in &lines {
                let list = addresses.join(&format!("{blank},{blank}"));
                text.push_str(&format!("{blank}{alias}{blank}:{blank}{list}{blank} # x\n\n"));
                let known = expected.entry(alias.to_ascii_lowercase()).or_default();
                for address in addresses {
                    if !known.contains(address) {
                        known.push(address.clone());
                    }
                }
            }
            let aliases = good(&text);
            let table = aliases.to_table();
            // The table is also a valid aliases file.
            prop_assert_eq!(&good(&table).to_table(), &table);
            let tables = tables(table);
            let name = table_name("d.example");
            let mut found = BTreeMap::new();
            for (key, value, _) in tables.entries(&name) {
                let list: Vec<String> = addresses_of(value).map(str::to_owned).collect();
                found.insert(key.to_owned(), list);
            }
            prop_assert_eq!(&found, &expected);
            if !expected.is_empty() {
                prop_assert_eq!(Size::live(&tables, "d.example"), Some(aliases.size()));
            }
        }

        /// Any bytes give aliases that a node can load, or errors.
        #[test]
        fn any_bytes_are_aliases_or_errors(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(aliases) = Aliases::parse(&bytes) {
                let _ = tables(aliases.to_table());
            }
        }

        /// Texts that are almost valid give aliases that a node can load, or errors.
        #[test]
        fn any_text_is_aliases_or_errors(text in "([a-z#:@,. \t\"|/<>*\r\n]|é){0,80}") {
            match Aliases::parse(text.as_bytes()) {
                Ok(aliases) => {
                    let _ = tables(aliases.to_table());
                }
                Err(errors) => {
                    prop_assert!(!errors.is_empty());
                    let lines = files::text(text.as_bytes()).unwrap().lines().count();
                    prop_assert!(errors.iter().all(|e| (1..=lines).contains(&e.line)));
                }
            }
        }
    }

    /// Routers find the same addresses in the value of an alias as the parser.
    #[tokio::test]
    async fn routers_read_the_same_addresses() {
        let policy = b"routers {\n  redirect \"aliases\" domains=\"d.example\" \
                       to=\"{table:domains/{domain}/aliases:{local_part}}\"\n  fail \"end\" message=\"end\"\n}\n";
        let table = good("a:x#y@one.example, b@[192.0.2.1],c{d}@two.example").to_table();
        let files = [
            (table_name("d.example"), table.into_bytes()),
            ("policy.kdl".to_owned(), policy.to_vec()),
        ];
        let configuration =
            Configuration::from_files(&files.into()).unwrap_or_else(|errors| panic!("{errors:?}"));
        let dns = crate::dns::FixedDns::default();
        let targets = crate::route::route(
            configuration.routes(),
            &dns,
            &crate::route::MessageContext::default(),
            "A@d.example",
        )
        .await;
        let mut addresses: Vec<&str> = targets.iter().map(|t| t.address.as_str()).collect();
        addresses.sort_unstable();
        assert_eq!(addresses, ["b@[192.0.2.1]", "c{d}@two.example", "x#y@one.example"]);
    }
}
