//! The policies that are compared, and what the generators must know about each.

use std::{collections::BTreeSet, fs, path::PathBuf};

use crate::{
    edits::{self, Edit},
    release::repository,
    world::machine::{Ipv4, Machine},
};

/// The origin of a policy.
#[derive(Clone)]
pub(crate) enum Source {
    /// A folder in `deploy`.
    Shipped(String),
    /// The starter, to which the recipes of the manual are applied from top to bottom.
    Recipes,
    /// The starter of the old release, with these groups of changes.
    Edited(&'static [&'static [Edit]]),
    /// Cambridge, with the routers of `deploy/list-program.kdl`.
    ListProgram,
    /// A configuration of Postfix, which each release imports.
    Postfix(PathBuf),
}

#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) name: String,
    pub(crate) source: Source,
    /// The domain of the users.
    pub(crate) domain: &'static str,
    /// These users get a password.
    pub(crate) users: &'static [&'static str],
    /// The address of a machine that may relay.
    pub(crate) own_client: &'static str,
    /// The addresses to which strangers, own machines and users connect.
    pub(crate) mx: &'static str,
    pub(crate) smarthost: &'static str,
    pub(crate) submission: &'static str,
    /// Whether mail also comes from a tenant of Microsoft 365.
    pub(crate) has_tenant: bool,
    pub(crate) lists_domain: Option<&'static str>,
    /// The table that names each user's mail store.
    pub(crate) stores: &'static str,
    /// Whether the node serves the web pages.
    pub(crate) has_pages: bool,
    /// The node's addresses, if they matter.
    pub(crate) machine: Option<Machine>,
    pub(crate) parts: &'static [Part],
}

/// The parts of the work. The numbers count messages.
pub(crate) enum Part {
    /// A few messages after each recipe.
    Recipes,
    Ordinary(usize),
    /// Envelopes that are made from the words of a configuration of Postfix.
    Envelopes(u64),
    Posts(usize),
    /// The messages in `PPSW_SAMPLES`.
    Samples,
    /// Two pushes that change the entries of people.
    Turnover,
    /// Commands for people and their mail, a push, and its rollback.
    Commands,
    /// Malformed bodies, inwards and outwards.
    Flaws,
    /// Locks, suspensions, holds and pushes, and the retries that follow them.
    Pauses,
    StandingRules,
    /// Choices on the web pages, followed by pushes and commands for their owners.
    Choices,
    /// Senders with all kinds of SPF records, over IPv4 and IPv6.
    Families,
    /// This comes last, because the node retries some of this mail by itself.
    TroubledHosts,
}

fn shipped(folder: &str) -> Site {
    Site {
        name: folder.replace('/', "-"),
        source: Source::Shipped(folder.to_owned()),
        domain: "example.edu",
        users: &["anna", "ben"],
        own_client: "10.0.0.24",
        mx: "192.0.2.10",
        smarthost: "192.0.2.10",
        submission: "192.0.2.10",
        has_tenant: false,
        lists_domain: None,
        stores: "users/stores",
        has_pages: false,
        machine: None,
        parts: &[Part::Ordinary(60), Part::TroubledHosts],
    }
}

fn edited(name: &str, edits: &'static [&'static [Edit]], parts: &'static [Part]) -> Site {
    Site { name: name.to_owned(), source: Source::Edited(edits), parts, ..shipped("starter") }
}

fn university() -> Site {
    Site {
        domain: "hermes.cam.ac.uk",
        users: &["spqr1", "spqr2", "spqr3"],
        own_client: "131.111.10.24",
        mx: "131.111.8.140",
        smarthost: "131.111.8.130",
        submission: "131.111.8.150",
        lists_domain: Some("lists.cam.ac.uk"),
        stores: "users/cyrus",
        ..shipped("cambridge")
    }
}

pub(crate) fn starter() -> Vec<Site> {
    let parts = &[Part::Ordinary(270), Part::Samples, Part::TroubledHosts];
    vec![Site { parts, ..shipped("starter") }]
}

pub(crate) fn operators_day() -> Vec<Site> {
    let parts = &[Part::Turnover, Part::Commands];
    vec![Site { name: "operators-day".into(), parts, ..shipped("starter") }]
}

pub(crate) fn flawed_mime() -> Vec<Site> {
    vec![edited("flawed-mime", &[edits::ADDITIONS], &[Part::Flaws])]
}

pub(crate) fn retry_times() -> Vec<Site> {
    let site = edited("retry-times", &[edits::LISTS, edits::SLOW_RETRIES], &[Part::Pauses]);
    vec![Site { lists_domain: Some("lists.example.edu"), ..site }]
}

pub(crate) fn standing_rules() -> Vec<Site> {
    let site = edited("standing-rules", &[edits::LISTS], &[Part::StandingRules]);
    vec![Site { lists_domain: Some("lists.example.edu"), ..site }]
}

pub(crate) fn users_choices() -> Vec<Site> {
    let site = edited("users-choices", &[edits::USER_PAGES], &[Part::Choices]);
    vec![Site { has_pages: true, ..site }]
}

pub(crate) fn nat_and_ipv6() -> Vec<Site> {
    let mut sites = Vec::new();
    for ipv4 in [Ipv4::Public, Ipv4::Nat, Ipv4::NatWithPrivateName, Ipv4::NatInSettings] {
        for has_ipv6 in [false, true] {
            let name = format!("machine-{ipv4:?}-{}", if has_ipv6 { "dual" } else { "ipv4" });
            let site = edited(&name, &[edits::SRS], &[Part::Families]);
            sites.push(Site { machine: Some(Machine { ipv4, has_ipv6 }), ..site });
        }
    }
    sites
}

pub(crate) fn recipes() -> Vec<Site> {
    let parts = &[Part::Recipes, Part::Ordinary(40)];
    vec![Site { name: "recipes".into(), source: Source::Recipes, parts, ..shipped("starter") }]
}

pub(crate) fn cambridge() -> Vec<Site> {
    let parts = &[Part::Ordinary(120), Part::Commands, Part::TroubledHosts];
    vec![Site { parts, ..university() }]
}

pub(crate) fn lists() -> Vec<Site> {
    let source = Source::ListProgram;
    vec![
        Site { name: "lists".into(), parts: &[Part::Posts(120), Part::Samples], ..university() },
        Site { name: "list-program".into(), source, parts: &[Part::Posts(30)], ..university() },
    ]
}

pub(crate) fn microsoft365() -> Vec<Site> {
    let parts = &[Part::Ordinary(120), Part::TroubledHosts];
    vec![Site { has_tenant: true, parts, ..shipped("microsoft365") }]
}

pub(crate) fn exim() -> Vec<Site> {
    subfolders("deploy/exim").iter().map(|mode| shipped(&format!("exim/{mode}"))).collect()
}

pub(crate) fn imports() -> Vec<Site> {
    let sites = subfolders("tests/postfix").into_iter().map(|name| Site {
        name: format!("postfix-{name}"),
        source: Source::Postfix(repository().join("tests/postfix").join(&name)),
        domain: "firm.example",
        users: &[],
        own_client: "127.40.0.1",
        parts: &[Part::Ordinary(15), Part::Envelopes(35)],
        ..shipped(&name)
    });
    sites.collect()
}

fn subfolders(folder: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(repository().join(folder)).unwrap().map(Result::unwrap);
    let folders = entries.filter(|entry| entry.path().is_dir());
    folders.map(|entry| entry.file_name().into_string().unwrap()).collect()
}

#[test]
fn every_shipped_policy_has_a_site() {
    let sites = [starter(), cambridge(), microsoft365(), exim()].concat();
    let deploy = repository().join("deploy");
    for file in ppsw_tests::folders::files_below(&deploy) {
        let folder = file.parent().unwrap().strip_prefix(&deploy).unwrap().to_str().unwrap();
        // The package's placeholder has no rules, and a node that runs it is not ready.
        if file.ends_with("policy.kdl") && folder != "debian" {
            let name = folder.replace('/', "-");
            let is_compared = sites.iter().any(|site| site.name == name);
            assert!(is_compared, "deploy/{folder} is not compared: add a site and a test for it");
        }
    }
}
