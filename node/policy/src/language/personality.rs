//! Personalities: the behaviour of the server at each of its addresses, as defined in the table
//! `addrparams`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
};

use foldhash::quality::RandomState;

use super::{source::parse_size, template::found};
use crate::tables::{TableError, Tables};

/// The table with parameters of server and client addresses.
const TABLE: &str = "addrparams";
/// The parameters that an entry may have.
const KNOWN: [&str; 7] = ["name", "acl", "role", "domain", "msgsizelim", "benice", "mua"];

/// The kind of clients that an address is meant for (`role` in `addrparams`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Servers on the Internet. They are the first to be refused under load.
    Mx,
    /// The site's own hosts, which may end lines with a bare CR or LF.
    Smarthost,
    /// Mail programs, which get no PIPELINING, and whose mistakes in SMTP are tolerated.
    Submission,
    #[default]
    Other,
}

impl Role {
    /// Each role with its keyword, and with the name of the ACL that has it by default.
    const ALL: [(Self, &str, &str); 4] = [
        (Self::Mx, "mx", "mx"),
        (Self::Smarthost, "smarthost", "smart"),
        (Self::Submission, "submission", "submit"),
        (Self::Other, "other", "other"),
    ];

    /// Returns the role of an address whose entry names none.
    #[must_use]
    pub fn of_acl(acl: &str) -> Self {
        Self::ALL.iter().find(|(.., name)| *name == acl).map_or(Self::Other, |(role, ..)| *role)
    }

    /// Returns the value of the label `personality` in metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::ALL.iter().find(|(role, ..)| *role == self).map_or("other", |(.., name)| name)
    }

    fn of_entry(role: Option<&str>, acl: &str) -> Result<Self, String> {
        let Some(word) = role else { return Ok(Self::of_acl(acl)) };
        let found = Self::ALL.iter().find(|(_, keyword, _)| *keyword == word);
        found
            .map(|(role, ..)| *role)
            .ok_or_else(|| format!("role={word}: expected mx, smarthost, submission or other"))
    }
}

/// The behaviour of the server at one of its addresses (`addrparams`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Personality {
    /// Host name for the banner and the certificate.
    pub name: String,
    /// Name of the ACL; `local` for an address without an entry.
    pub acl: String,
    pub role: Role,
    /// Domain that completes the addresses of submitted messages.
    pub domain: Option<String>,
    /// Maximum size of a message in bytes.
    pub size_limit: u64,
}

/// The parsed table `addrparams`.
#[derive(Debug, Default)]
pub(crate) struct Personalities {
    entries: HashMap<IpAddr, BTreeMap<Box<str>, Box<str>>, RandomState>,
    servers: HashMap<IpAddr, Personality, RandomState>,
    /// The personality of addresses without an entry.
    local: Personality,
}

impl Personalities {
    /// Parses the table. `size_limit` is the default maximum size of messages.
    pub(crate) fn compile(tables: &Tables, size_limit: u64) -> Result<Self, Vec<TableError>> {
        let mut found = Self { local: local(size_limit), ..Self::default() };
        let mut errors = Vec::new();
        for (key, value, line) in tables.entries(TABLE) {
            if let Err(what) = found.entry(key, value, size_limit) {
                let file = format!("tables/{TABLE}");
                errors.push(TableError { file, line, what });
            }
        }
        errors.sort_by_key(|error| error.line);
        if errors.is_empty() { Ok(found) } else { Err(errors) }
    }

    /// The names of all ACLs that personalities use, without duplicates.
    pub(crate) fn names(&self) -> Vec<String> {
        let all = self.servers.values().chain([&self.local]);
        let names: BTreeSet<&str> = all.map(|personality| personality.acl.as_str()).collect();
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns the personality of a server address.
    pub(crate) fn at(&self, server: IpAddr) -> &Personality {
        self.servers.get(&server.to_canonical()).unwrap_or(&self.local)
    }

    /// Whether this address belongs to one of our personalities.
    pub(crate) fn is_own(&self, address: IpAddr) -> bool {
        self.servers.contains_key(&address.to_canonical())
    }

    /// Returns a parameter of an address, even if its value means no (`no`, `0`, `false` or empty).
    pub(crate) fn parameter(&self, address: IpAddr, name: &str) -> Option<&str> {
        self.entries.get(&address.to_canonical())?.get(name).map(|value| &**value)
    }

    /// Whether an address has a parameter, and its value does not mean no.
    pub(crate) fn says_yes(&self, address: IpAddr, name: &str) -> bool {
        self.parameter(address, name).is_some_and(|text| found(text) && !text.trim().is_empty())
    }

    /// The ACLs of all personalities, each with one of the addresses that use it.
    pub(crate) fn acls(&self) -> BTreeMap<&str, IpAddr> {
        self.servers.iter().map(|(address, p)| (p.acl.as_str(), *address)).collect()
    }

    fn entry(&mut self, key: &str, value: &str, size_limit: u64) -> Result<(), String> {
        let address: IpAddr = key.parse().map_err(|_| format!("{key:?} is not an IP address"))?;
        let mut parameters = BTreeMap::new();
        for word in value.split_whitespace() {
            let (name, value) = word
                .split_once('=')
                .ok_or_else(|| format!("expected name=value, found {word:?}"))?;
            if !KNOWN.contains(&name) {
                let known = KNOWN.join(", ");
                return Err(format!("unknown parameter {name:?}; known are: {known}"));
            }
            if parameters.insert(name.into(), value.into()).is_some() {
                return Err(format!("{name:?} is given twice; remove one"));
            }
        }
        if let Some(personality) = personality(&parameters, size_limit)? {
            self.servers.insert(address.to_canonical(), personality);
        }
        self.entries.insert(address.to_canonical(), parameters);
        Ok(())
    }
}

/// Returns the domains that `Sender` fields get at the submission service: there, users have their own
/// addresses.
pub fn submission_domains(tables: &Tables) -> BTreeSet<String> {
    of_submission(tables, "domain")
}

/// Returns the names at which users log in: those of addresses for submission in the table `addrparams`.
pub fn submission_names(tables: &Tables) -> BTreeSet<String> {
    of_submission(tables, "name")
}

/// Returns the values of a parameter at all addresses for submission.
fn of_submission(tables: &Tables, wanted: &str) -> BTreeSet<String> {
    let of_entry = |entry: &str| {
        let words = || entry.split_whitespace().filter_map(|word| word.split_once('='));
        let get = |name: &str| words().find(|(found, _)| *found == name).map(|(_, value)| value);
        let is_submission = Role::of_entry(get("role"), get("acl")?) == Ok(Role::Submission);
        get(wanted).filter(|_| is_submission).map(str::to_owned)
    };
    tables.entries(TABLE).filter_map(|(_, entry, _)| of_entry(entry)).collect()
}

impl Personality {
    /// Whether a bare CR or LF from this client is converted to CRLF. Otherwise it is refused: if
    /// two servers disagree about line ends, a sender can smuggle a message past the first one.
    pub fn normalises_line_ends(&self, is_relay_host: bool) -> bool {
        self.role == Role::Submission || (is_relay_host && self.role == Role::Smarthost)
    }

    /// Whether this client may write addresses as `a@example.org` or `Name <a@example.org>`.
    pub fn takes_bare_addresses(&self, is_relay_host: bool) -> bool {
        self.role == Role::Submission || is_relay_host
    }

    /// Returns the value of the label `personality` in metrics: one of a closed set.
    #[must_use]
    pub fn label(&self) -> &'static str {
        if self.role == Role::Other && self.acl == "local" { "local" } else { self.role.label() }
    }
}

fn personality(
    parameters: &BTreeMap<Box<str>, Box<str>>,
    size_limit: u64,
) -> Result<Option<Personality>, String> {
    let get = |name: &str| parameters.get(name).map(|value| value.to_string());
    let Some(acl) = get("acl") else {
        return match ["name", "role", "domain", "msgsizelim"].into_iter().find_map(get) {
            Some(_) => Err("a server address needs acl=".to_owned()),
            None => Ok(None),
        };
    };
    let size_limit = match get("msgsizelim") {
        Some(text) => parse_size(&text)
            .ok_or_else(|| format!("msgsizelim={text}: expected a size like 25M"))?,
        None => size_limit,
    };
    Ok(Some(Personality {
        name: get("name").ok_or("a server address needs name=")?,
        domain: get("domain"),
        size_limit,
        role: Role::of_entry(get("role").as_deref(), &acl)?,
        acl,
    }))
}

/// The personality of addresses without an entry. It relays only for this host.
fn local(size_limit: u64) -> Personality {
    Personality {
        name: "localhost".to_owned(),
        acl: "local".to_owned(),
        domain: None,
        size_limit,
        role: Role::Other,
    }
}
