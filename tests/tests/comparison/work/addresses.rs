//! The addresses of a site, and the forms in which people write them.

use std::collections::BTreeSet;

use regex::Regex;

use super::{Generator, mail::Sender};
use crate::{
    policy::Policy,
    sites::Site,
    world::hosts::{LIMITED, MAILBOXES},
};

/// Unusual spellings. `LOCAL` and `DOMAIN` stand for the parts of an address.
const SPELLINGS: [&str; 20] = [
    "LOCAL+news@DOMAIN",
    "LOCAL+a+b@DOMAIN",
    "LOCAL-news@DOMAIN",
    "UPPER@DOMAIN",
    "LOCAL@CAPITALS",
    "\"LOCAL\"@DOMAIN",
    "\"LOCAL smith\"@DOMAIN",
    "\"LOCAL,ben\"@DOMAIN",
    "o'LOCAL@DOMAIN",
    "LOCAL=x/y@DOMAIN",
    "LOCAL%far.example@DOMAIN",
    "-LOCAL@DOMAIN",
    "/LOCAL@DOMAIN",
    "LOCAL.@DOMAIN",
    "LOCAL@DOMAIN.",
    "LOCAL@sub.DOMAIN",
    "LOCAL",
    "@far.example:LOCAL@DOMAIN",
    "jörg@DOMAIN",
    "LOCAL@bücher.example",
];

const STRANGERS: [&str; 10] = [
    "dora@far.example",
    "erik@far.example",
    "bounces+7=anna=example.edu@far.example",
    "dora@friendly.example",
    "news@friendly.example",
    "news@bank.example",
    "shop@shaky.example",
    "erik@lax.example",
    "gone@far.example",
    "dora@nowhere.example",
];

pub(super) struct Addresses {
    /// Those that the policy mentions, or has as keys of a table of aliases.
    own: Vec<String>,
    pub(super) lists: Vec<List>,
}

#[derive(Clone)]
pub(super) struct List {
    pub(super) name: String,
    pub(super) members: Vec<String>,
}

impl Addresses {
    pub(super) fn of(site: &Site, policy: &Policy) -> Self {
        let mut own = BTreeSet::from_iter(named_in(&policy.text()));
        for local_part in site.users.iter().chain(&["postmaster", "nobody"]) {
            own.insert(format!("{local_part}@{}", site.domain));
        }
        let mut lists = Vec::new();
        for (path, text) in &policy.files {
            match path.split('/').collect::<Vec<_>>()[..] {
                ["domains", domain, "aliases"] => own.extend(keys(text, domain)),
                ["tables", "aliases"] => own.extend(keys(text, site.domain)),
                ["lists", name, "members"] => {
                    lists.push(List { name: name.to_owned(), members: named_in(text) });
                }
                _ => {}
            }
        }
        if let Some(alias_domains) = policy.files.get("tables/alias_domains") {
            for line in alias_domains.lines().filter(|line| !line.starts_with('#')) {
                let domain = line.split(' ').next().unwrap();
                own.extend(site.users.iter().map(|user| format!("{user}@{domain}")));
            }
        }
        // Of a numbered series, a few addresses are enough.
        own.retain(|address| address.matches(|c: char| c.is_ascii_digit()).count() < 2);
        Self { own: Vec::from_iter(own), lists }
    }
}

pub(super) fn named_in(text: &str) -> Vec<String> {
    let address = Regex::new(r"(?-u)[a-z][a-z0-9.+-]*@([a-z0-9-]+\.)+[a-z]+").unwrap();
    address.find_iter(text).map(|found| found.as_str().to_owned()).collect()
}

fn keys(aliases: &str, domain: &str) -> Vec<String> {
    let entries = aliases.lines().filter(|line| line.starts_with(char::is_alphabetic));
    let keys = entries.filter_map(|line| line.split([' ', ':']).next());
    keys.filter(|key| !key.contains('@')).map(|key| format!("{key}@{domain}")).collect()
}

impl Generator<'_> {
    /// Returns an address from which this kind of sender usually writes.
    pub(super) fn address_of(&mut self, sender: Sender) -> String {
        let local_part = match sender {
            Sender::Stranger => return self.dice.deal("stranger", &STRANGERS).to_owned(),
            Sender::User(user) => user,
            Sender::OwnMachine | Sender::Tenant => self.site.users.first().unwrap_or(&"anna"),
        };
        format!("{local_part}@{}", self.site.domain)
    }

    pub(super) fn own_address(&mut self) -> String {
        if !self.site.users.is_empty() && self.dice.one_in(3) {
            return format!("{}@{}", self.dice.pick(self.site.users), self.site.domain);
        }
        self.dice.deal("own address", &self.addresses.own)
    }

    /// Strangers mostly write to the site, and all others mostly to the rest of the world.
    pub(super) fn recipient(&mut self, sender: Sender) -> String {
        let is_unusual = self.dice.one_in(if sender == Sender::Stranger { 12 } else { 3 });
        if (sender == Sender::Stranger) != is_unusual {
            return self.own_address();
        }
        match self.dice.deal("destination", &["modern", "limited", "mailbox"]) {
            "modern" => "dora@far.example".to_owned(),
            "limited" => format!("dora@{}", self.dice.deal("limited host", &LIMITED).0),
            _ => format!("{}@far.example", self.dice.deal("mailbox", &MAILBOXES).0),
        }
    }

    pub(super) fn respell(&mut self, dimension: &'static str, address: &str) -> String {
        let Some((local_part, domain)) = address.rsplit_once('@') else {
            return address.to_owned();
        };
        self.dice
            .deal(dimension, &SPELLINGS)
            .replace("LOCAL", local_part)
            .replace("DOMAIN", domain)
            .replace("UPPER", &local_part.to_uppercase())
            .replace("CAPITALS", &domain.to_uppercase())
    }
}
