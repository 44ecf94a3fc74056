//! The keys of `rate-over`. A key names each fact beside its value, so that a stranger cannot use
//! up somebody else's counter by giving their login as the sender, for example.

use std::{collections::BTreeSet, net::IpAddr};

use data_encoding::HEXLOWER;
use ppsw_mail::{AddrSpec, canonical, local_part::unquoted};
use sha2::{Digest, Sha256};

use crate::language::{
    fact::Fact,
    template::{Facts, Piece, Placeholder, Template},
};

/// Length from which a key is replaced by its hash. A variable that repeats itself would otherwise
/// grow with each command.
const KEY_BYTES_MAX: usize = 4_096;

/// An unambiguous encoding of the literal texts of a template and of its *facts*, the values that
/// it takes from the session, such as the sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RateKey {
    /// A fact is written as `{NAME:LENGTH:VALUE}`, and a literal brace is doubled.
    encoded: String,
    /// The names of those facts that a stranger chooses.
    untrusted_facts: BTreeSet<&'static str>,
}

/// Provides the values that keys are made of.
pub(super) trait KeyFacts: Facts + Sized {
    /// Returns the login under which all names of the user count. It is empty if there is no user.
    fn usual_login(&self) -> &str;
    /// Returns the address under which all its spellings count.
    fn usual_address(&self, address: String) -> String;
    /// Returns the key of the text that a variable was set to.
    fn key_of_variable(&self, name: &str) -> Option<&RateKey>;
}

/// Returns the counter name for the key template `per`, or `None` if a table entry, parameter or
/// setting is missing.
pub(super) fn counter_name(per: &Template, facts: &impl KeyFacts) -> Option<String> {
    let mut key = RateKey::default();
    for piece in per.pieces() {
        key.append(&RateKey::of_piece(piece, facts)?);
    }

    // Keys of only the client or only the user keep the names that release 0.5.0 gave them, so that
    // its nodes share these counters, and an upgrade does not reset them.
    if key == RateKey::of_placeholder(Placeholder::Client, facts) {
        return Some(facts.placeholder(Placeholder::Client).into_owned());
    }
    let login = facts.usual_login();
    let is_unmistakable = !login.starts_with('\0') && login.parse::<IpAddr>().is_err();
    if is_unmistakable && key == RateKey::of_placeholder(Placeholder::User, facts) {
        return Some(login.to_owned());
    }

    // The leading NUL keeps all other names apart from those addresses and logins.
    Some(format!("\0rule {}", key.encoded))
}

impl RateKey {
    /// Returns the key for the value of a variable. Pieces that cannot be filled in are skipped.
    pub(super) fn of_value(value: &Template, facts: &impl KeyFacts) -> Self {
        let mut key = Self::default();
        for part in value.pieces().iter().filter_map(|piece| Self::of_piece(piece, facts)) {
            key.append(&part);
        }
        key
    }

    pub(super) fn of_text(text: &str) -> Self {
        Self { encoded: text.replace('{', "{{"), ..Self::default() }
    }

    fn of_fact(name: &str, value: &str) -> Self {
        Self { encoded: format!("{{{name}:{}:{value}}}", value.len()), ..Self::default() }
    }

    fn of_piece(piece: &Piece, facts: &impl KeyFacts) -> Option<Self> {
        Some(match piece {
            Piece::Text(text) => Self::of_text(text),
            Piece::Placeholder(placeholder) => Self::of_placeholder(*placeholder, facts),
            Piece::Variable(name) => facts.key_of_variable(name).cloned().unwrap_or_default(),
            Piece::Parameter(name) => {
                Self::of_fact(&format!("param {name}"), facts.parameter(name)?)
            }
            Piece::Setting(name) => {
                let mut key =
                    Self::of_fact(&format!("setting {name}"), facts.setting(name)?.shown());
                key.untrusted_facts.insert("setting");
                key
            }
            _ => Self::of_lookup(piece, facts)?,
        })
    }

    fn of_placeholder(placeholder: Placeholder, facts: &impl KeyFacts) -> Self {
        let mut key = Self::of_fact(placeholder.name(), &normalized_value(placeholder, facts));
        if placeholder.facts().iter().any(Fact::is_chosen) {
            key.untrusted_facts.insert(placeholder.name());
        }
        key
    }

    /// Returns the key for a table lookup: its result, and the names of the inputs that a stranger
    /// chooses. Lookups by login and by IP address that find the same customer thus share a
    /// counter, which a lookup by sender, for example, can never reach.
    fn of_lookup(lookup: &Piece, facts: &impl KeyFacts) -> Option<Self> {
        let lookup = Template::of_piece(lookup.clone());
        let value = lookup.fill(facts)?;
        let mut untrusted_facts = BTreeSet::new();
        for piece in lookup.all_pieces() {
            if matches!(piece, Piece::Placeholder(_) | Piece::Variable(_) | Piece::Setting(_)) {
                untrusted_facts.extend(Self::of_piece(piece, facts)?.untrusted_facts);
            }
        }
        let name = format!("table {}", Vec::from_iter(untrusted_facts.iter().copied()).join(" "));
        Some(Self { untrusted_facts, ..Self::of_fact(&name, &value.to_lowercase()) })
    }

    fn append(&mut self, other: &Self) {
        self.encoded.push_str(&other.encoded);
        self.untrusted_facts.extend(&other.untrusted_facts);
        if self.encoded.len() > KEY_BYTES_MAX {
            let hash = HEXLOWER.encode(&Sha256::digest(&self.encoded));
            self.encoded = Self::of_fact("hash", &hash).encoded;
        }
    }
}

/// Returns the value of a placeholder in a form that is the same for all its spellings.
fn normalized_value(placeholder: Placeholder, facts: &impl KeyFacts) -> String {
    let value = facts.placeholder(placeholder);
    match placeholder {
        Placeholder::User => facts.usual_login().to_owned(),
        Placeholder::Address | Placeholder::Sender | Placeholder::Author => {
            facts.usual_address(AddrSpec::new(&AddrSpec::new(&value).meaning()).key())
        }
        Placeholder::LocalPart | Placeholder::SenderLocalPart => {
            let local = unquoted(&value).to_lowercase();
            let is_recipient = placeholder == Placeholder::LocalPart;
            let domain = if is_recipient { Placeholder::Domain } else { Placeholder::SenderDomain };
            let usual = facts.usual_address(format!("{local}@{}", facts.placeholder(domain)));
            AddrSpec::new(&usual).local().to_owned()
        }
        Placeholder::Helo => canonical(&value).into_owned(),
        _ => value.to_lowercase(),
    }
}
