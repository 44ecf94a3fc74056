//! Finds errors in tables and policies that load, but do not work for mail: an alias without a
//! destination, a route without a host, or a key that is never looked up.
//!
//! A table does not declare what its values mean. That follows from the routers that read it, and
//! their templates may compute the table's name. So the check makes up an address that matches one
//! key ([`MadeUpFacts`]), fills in each router's template with it, and records the lookups. They
//! show how the router uses the table ([`TableUse`]), and so which syntax all its values must have.
//!
//! For example, `tables/routes` has the key `a.example`, and a router has
//! `route="{table:routes:{domain}}"`. With `a.example` as the domain, the template looks up that
//! very entry and adds nothing to it, so every value of the table must be a valid route.

use std::{borrow::Cow, cell::RefCell, collections::HashSet};

use futures::FutureExt;
use ppsw_mail::{AddrSpec, message::Status};

use super::{
    hosts::{HostOutcome, RouteOptions, Search},
    manual_route::ManualRoute,
    notes::Lookups,
    redirect::{DEFER, is_blackhole, is_plain, items},
    router::{Action, NotFound, Router, Routes, To},
};
use crate::{
    dns::FixedDns,
    files::POLICY,
    language::{
        source::typographic_quotes,
        template::{Facts, Piece, Placeholder},
    },
    limits::CONFIGURATION_ERRORS_MAX,
    lists::{SETTINGS, Settings, ban, names::clash},
    sts,
    tables::{
        TableError, Tables,
        line::{looks_like_net, net},
    },
};

/// An entry that is used to find out how routers use its table.
struct SampleEntry<'a> {
    table: &'a str,
    /// The domain of `domains/DOMAIN/aliases`.
    domain: &'a str,
    key: &'a str,
}

/// Maximum number of valid routes that are remembered. Tables of users repeat the same few message
/// stores.
const ROUTES_KNOWN_MAX: usize = 10_000;

/// Stands in for the domain of a table that does not belong to one.
const NO_DOMAIN: &str = "domain.invalid";

/// The way in which a router uses a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableUse {
    /// The values are addresses.
    Redirects { allow_fail: bool },
    /// The values are routes.
    Routes,
    /// The values are inserted into a template for addresses or routes.
    TemplatePart,
}

impl Routes<'_> {
    /// Finds errors in the policy. `text` is its source.
    pub(crate) fn policy_faults(&self, text: &[u8]) -> Vec<TableError> {
        let mut faults = Faults { file: POLICY.to_owned(), found: Vec::new() };
        for (line, what) in typographic_quotes(&String::from_utf8_lossy(text)) {
            faults.add(line, what);
        }
        for router in &self.routing.routers {
            let line = router.place.line as usize;
            match &router.action {
                Action::Redirect { to: To::Text(to), allow_fail, .. } => {
                    faults.check_redirection(line, to.literal().unwrap_or_default(), *allow_fail);
                }
                Action::Manual { route, .. } => {
                    let route = route.literal().map(ManualRoute::written);
                    if let Some(fault) = route.and_then(|route| self.route_fault(router, &route)) {
                        faults.add(line, fault);
                    }
                }
                _ => {}
            }
        }
        faults.found
    }

    /// Finds errors in the table at a path.
    pub(crate) fn faults_of(&self, path: &str) -> Vec<TableError> {
        let mut faults = Faults { file: path.to_owned(), found: Vec::new() };
        self.check_table(path.strip_prefix("tables/").unwrap_or(path), &mut faults);
        faults.found.sort_by_key(|fault| fault.line);
        faults.found.dedup();
        faults.found
    }

    /// Whether the values of the map at a path are the recipients of its keys' mail.
    pub(crate) fn has_recipients(&self, path: &str) -> bool {
        let table = path.strip_prefix("tables/").unwrap_or(path);
        let uses = self.routers_using(table, NO_DOMAIN);
        (path.starts_with("domains/") && path.ends_with("/aliases"))
            || self.has_aliases(table)
            || uses.iter().any(|(_, usage)| matches!(usage, TableUse::Redirects { .. }))
    }

    /// Whether a router makes its addresses or routes from the map at a path, and so obeys `:defer:`.
    pub(crate) fn obeys_defer(&self, path: &str) -> bool {
        !self.routers_using(path.strip_prefix("tables/").unwrap_or(path), NO_DOMAIN).is_empty()
    }

    /// Finds errors in the tables whose paths `is_selected` selects.
    pub(crate) fn faults(&self, is_selected: &dyn Fn(&str) -> bool) -> Vec<TableError> {
        let mut paths: Vec<String> = self.definitions.tables.names().map(path_of).collect();
        paths.retain(|path| is_selected(path));
        paths.sort_unstable();
        let mut found = Vec::new();
        for path in paths {
            found.extend(self.list_name_fault(&path, is_selected));
            found.extend(self.faults_of(&path));
            if found.len() >= CONFIGURATION_ERRORS_MAX {
                found.truncate(CONFIGURATION_ERRORS_MAX);
                break;
            }
        }
        found
    }

    /// Reports a mailing list whose name clashes with that of another list. `path` is its table of
    /// members. This is not part of [`Self::faults_of`], because an existing clash must not keep
    /// anybody from joining.
    fn list_name_fault(
        &self,
        path: &str,
        is_selected: &dyn Fn(&str) -> bool,
    ) -> Option<TableError> {
        let name = path.strip_circumfix("lists/", "/members")?;
        // Skip edits of members that replace whole tables instead of using the journal. They are
        // recognised by the selected paths: unlike `lists set`, they write the history of the list,
        // and unlike a push of the configuration, they leave the policy alone.
        if is_selected(&format!("lists/{name}/history")) && !is_selected(POLICY) {
            return None;
        }
        let tables = &self.definitions.tables;
        let what = clash(name, |other| tables.has(&format!("lists/{other}/members")))?;
        Some(TableError { file: path.to_owned(), line: 1, what })
    }

    /// Runs all checks that apply to a table.
    fn check_table(&self, table: &str, faults: &mut Faults) {
        match table.strip_prefix("lists/").and_then(|rest| rest.split_once('/')) {
            Some((_list, SETTINGS)) => self.check_list_settings(table, faults),
            Some((_list, "bans")) => self.check_list_bans(table, faults),
            _ => self.check_ordinary_table(table, faults),
        }
    }

    fn check_list_settings(&self, table: &str, faults: &mut Faults) {
        for invalid in Settings::invalid(&self.definitions.tables, table) {
            faults.add(invalid.line, invalid.to_string());
        }
    }

    fn check_list_bans(&self, table: &str, faults: &mut Faults) {
        for (text, line) in self.definitions.tables.numbered_lines(table) {
            if ban(text).is_none() {
                faults.add(line, format!("expected one address or domain, but found {text:?}"));
            }
        }
    }

    /// Checks any table but the settings and the bans of a mailing list.
    fn check_ordinary_table(&self, table: &str, faults: &mut Faults) {
        // Doubts are the parser's warnings about lines that load but may not mean what their author
        // intended, such as a key in typographic quotes.
        for (line, what) in self.definitions.tables.doubts(table) {
            faults.add(*line, what.clone());
        }
        if table == sts::TABLE {
            sts::faults(&self.definitions.tables).for_each(|(line, what)| faults.add(line, what));
        }
        self.check_networks(table, faults);
        // Routers such as `aliases` and `nexthop` name their tables directly, so the syntax of
        // those values is known without a made-up address.
        self.value_faults(table, |line, what| faults.add(line, what));

        if self.definitions.tables.lines(table).is_some() {
            self.check_address_lines(table, faults);
        } else {
            self.check_map_entries(table, faults);
        }
    }

    /// Checks a table whose lines are addresses.
    fn check_address_lines(&self, table: &str, faults: &mut Faults) {
        let allow_fail = self.routing.routers.iter().any(|router| {
            matches!(&router.action, Action::Redirect { to: To::Lines(_), allow_fail: true, .. })
        });
        for (text, line) in self.definitions.tables.numbered_lines(table) {
            if text != DEFER || !table.ends_with("/members") {
                faults.check_addresses(line, text, allow_fail);
            }
        }
    }

    /// Checks the values of a map for each way in which the routers use it.
    fn check_map_entries(&self, table: &str, faults: &mut Faults) {
        let parts: Vec<&str> = table.split('/').collect();
        let (is_aliases, domain) = match *parts.as_slice() {
            ["domains", domain, "aliases"] => (true, domain),
            _ => (false, NO_DOMAIN),
        };
        let uses = self.routers_using(table, domain);

        let redirects = uses.iter().any(|(_, usage)| matches!(usage, TableUse::Redirects { .. }));
        let allow_fail =
            uses.iter().any(|(_, usage)| *usage == TableUse::Redirects { allow_fail: true });
        if is_aliases || redirects {
            for (key, value, line) in self.definitions.tables.entries(table) {
                if value.is_empty() && is_aliases {
                    faults
                        .add(line, format!("{key:?} has no address; add one, or remove the line"));
                }
                faults.check_redirection(line, value, allow_fail);
            }
        }

        if let Some((router, _)) = uses.iter().find(|(_, usage)| *usage == TableUse::Routes) {
            self.check_route_table(router, table, faults);
        }

        for (router, _) in uses.iter().filter(|(_, usage)| *usage == TableUse::TemplatePart) {
            self.check_template_parts(router, table, domain, faults);
        }
    }

    /// Checks a table whose values `router` inserts into a template. Such a part has no syntax of
    /// its own, so this checks what the whole template makes of each entry.
    fn check_template_parts(
        &self,
        router: &Router,
        table: &str,
        domain: &str,
        faults: &mut Faults,
    ) {
        for (key, _, line) in self.definitions.tables.entries(table) {
            if faults.found.iter().any(|fault| fault.line == line) {
                continue;
            }
            let facts = MadeUpFacts::new(&self.definitions.tables, key, domain);
            for what in self.result_faults(router, &facts) {
                faults.add(line, what);
            }
        }
    }

    /// Checks a table whose values are the routes of `router`.
    fn check_route_table(&self, router: &Router, table: &str, faults: &mut Faults) {
        let mut valid_routes: HashSet<&str> = HashSet::new();
        for (_, value, line) in self.definitions.tables.entries(table) {
            if is_plain_route(value) || valid_routes.contains(value) {
                continue;
            }
            if let Some(fault) = self.route_fault(router, &ManualRoute::written(value)) {
                faults.add(line, fault);
            } else if valid_routes.len() < ROUTES_KNOWN_MAX {
                valid_routes.insert(value);
            }
        }
    }

    /// Finds errors in the addresses or the route that a router makes from made-up facts.
    fn result_faults(&self, router: &Router, facts: &MadeUpFacts<'_>) -> Vec<String> {
        match &router.action {
            Action::Redirect { to: To::Text(to), allow_fail, .. } => match to.value(facts) {
                Some(Ok(redirection)) => redirection.faults(*allow_fail),
                _ => Vec::new(),
            },
            Action::Manual { route, .. } => match route.value(facts) {
                Some(Ok(route)) => Vec::from_iter(self.route_fault(router, &route)),
                _ => Vec::new(),
            },
            _ => Vec::new(),
        }
    }

    /// Finds malformed networks in a table that contains networks.
    fn check_networks(&self, table: &str, faults: &mut Faults) {
        let mut entries = self.definitions.tables.entries(table);
        let has_nets = entries.any(|(key, ..)| looks_like_net(key) && net(key).is_some());
        if !has_nets {
            return;
        }
        for (key, value, line) in self.definitions.tables.entries(table) {
            if let Some(what) = network_fault(key, value) {
                faults.add(line, what);
            }
        }
    }

    /// Returns the routers that take their data from a table, with the way in which they use it.
    fn routers_using(&self, table: &str, domain: &str) -> Vec<(&Router, TableUse)> {
        let Some((key, ..)) =
            self.definitions.tables.entries(table).find(|(_, value, _)| !value.is_empty())
        else {
            return Vec::new();
        };
        let entry = SampleEntry { table, domain, key };
        let routers = self.routing.routers.iter();
        routers.filter_map(|router| Some((router, self.use_by_router(router, &entry)?))).collect()
    }

    /// Finds out how a router uses the table of an entry. Returns `None` if it does not use the
    /// table.
    fn use_by_router(&self, router: &Router, entry: &SampleEntry<'_>) -> Option<TableUse> {
        let facts = MadeUpFacts::new(&self.definitions.tables, entry.key, entry.domain);
        // The templates are filled in only so that `facts` records their lookups.
        let (pieces, direct_use) = match &router.action {
            Action::Redirect { to: To::Text(to), allow_fail, .. } => {
                to.value(&facts);
                (to.pieces(), TableUse::Redirects { allow_fail: *allow_fail })
            }
            Action::Manual { route, .. } => {
                route.value(&facts);
                (route.pieces(), TableUse::Routes)
            }
            _ => return None,
        };
        // The router may look up something else in this table, so compare the key too.
        let lookups = facts.lookups.into_inner();
        let lookup_index =
            lookups.iter().position(|(table, key)| table == entry.table && key == entry.key)?;
        // A value is a complete route or redirection only if the template consists of a single
        // lookup in this table. In `{table:ports:{address}}:2525`, it is only a part of the route.
        // In `{table:hosts:{table:sites:{domain}}}`, the inner lookup runs first, and the values of
        // `sites` are only keys. So the lookup must be the last one, and the table must not also
        // appear within the key.
        let is_used_directly = match pieces {
            [Piece::Table { key, .. } | Piece::Search { key, .. }] => {
                lookup_index + 1 == lookups.len() && !key.table_names().contains(&entry.table)
            }
            _ => false,
        };
        Some(if is_used_directly { direct_use } else { TableUse::TemplatePart })
    }

    /// Returns the reason why a route can have no hosts, whatever the DNS answers.
    fn route_fault(&self, router: &Router, route: &ManualRoute) -> Option<String> {
        let Action::Manual { transport, ignore_hosts, .. } = &router.action else { return None };
        if route.defers() {
            return None;
        }
        let dns = FixedDns::default();
        let search = Search {
            definitions: self.definitions,
            lookups: Lookups { dns: &dns, notes: None },
            transport: self.routing.transports.get(*transport)?,
            ignore_hosts,
        };
        // We run the real search against an empty DNS, in which no host exists. `Ignore` makes it
        // continue past those hosts, so that it reaches a malformed word anywhere in the route.
        let route_options = RouteOptions { randomize: false, not_found: NotFound::Ignore };
        // The search waits only for the DNS, and `FixedDns` answers at once.
        match search.manual(route, route_options).now_or_never()? {
            // This DNS never fails, so the cause is a malformed word.
            HostOutcome::TemporaryFailure(why) => {
                let (_, why) = Status::split(&why);
                Some(format!("{why}; write HOST, HOST:PORT, [IPv6]:PORT or DOMAIN/mx"))
            }
            _ => None,
        }
    }
}

/// The errors in one file.
struct Faults {
    file: String,
    found: Vec<TableError>,
}

impl Faults {
    fn add(&mut self, line: usize, what: String) {
        if self.found.len() < CONFIGURATION_ERRORS_MAX {
            self.found.push(TableError { file: self.file.clone(), line, what });
        }
    }

    /// Checks what the option `to` yields.
    fn check_redirection(&mut self, line: usize, data: &str, allow_fail: bool) {
        if !is_blackhole(data) && data != DEFER {
            self.check_addresses(line, data, allow_fail);
        }
    }

    /// Checks addresses that are separated by commas. `allow_fail` also permits `:fail:`.
    fn check_addresses(&mut self, line: usize, data: &str, allow_fail: bool) {
        if is_plain(data) {
            return;
        }
        for item in items(data) {
            if let Some(what) = item.fault(allow_fail) {
                self.add(line, what);
            }
        }
    }
}

/// Describes an entry whose key looks like a network, but is none.
fn network_fault(key: &str, value: &str) -> Option<String> {
    // The key of a map ends at its first colon unless it is a valid network, so the malformed
    // `2001:db8::/129` arrives as the key `2001` with the value `db8::/129`. Join the parts again.
    let rest = value.split_whitespace().next().filter(|word| word.contains("::"));
    let full_key = rest.map_or_else(|| key.to_owned(), |rest| format!("{key}:{rest}"));
    // An access table may name a network by its leading octets, as in `192.168 REJECT`. That is not
    // an error, provided that an action follows.
    let is_octets = key.split('.').count() < 4 && key.split('.').all(|n| n.parse::<u8>().is_ok());
    let is_access_entry = is_octets && rest.is_none() && !value.is_empty();
    if !looks_like_net(&full_key) || net(key).is_some() || is_access_entry {
        return None;
    }
    Some(format!("{full_key} is not a network; expected one like 192.0.2.0/24 or 2001:db8::/32"))
}

/// Returns the path of a table's file.
fn path_of(table: &str) -> String {
    if table.contains('/') { table.to_owned() } else { format!("tables/{table}") }
}

/// Whether a route consists only of host names, as most do. Such a route needs no check.
fn is_plain_route(route: &str) -> bool {
    route.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_. \t,".contains(&byte))
}

/// Made-up facts about an address that match the key of a table.
struct MadeUpFacts<'a> {
    tables: &'a Tables,
    local: &'a str,
    domain: &'a str,
    address: String,
    /// The table and the key of each lookup so far.
    lookups: RefCell<Vec<(String, String)>>,
}

impl<'a> MadeUpFacts<'a> {
    /// A key may be a domain, a local part or an address. Routers that ask for any of these get the
    /// key.
    fn new(tables: &'a Tables, key: &'a str, domain: &'a str) -> Self {
        let (local, domain) = match AddrSpec::new(key).parts() {
            Some(parts) => parts,
            None if domain == NO_DOMAIN => (key, key),
            // The aliases of a domain are looked up by local part, in the table of the domain.
            None => (key, domain),
        };
        let address = if key.contains('@') { key.to_owned() } else { format!("{local}@{domain}") };
        Self { tables, local, domain, address, lookups: RefCell::default() }
    }
}

impl Facts for MadeUpFacts<'_> {
    fn placeholder(&self, field: Placeholder) -> Cow<'_, str> {
        Cow::Borrowed(match field {
            Placeholder::Domain | Placeholder::SenderDomain | Placeholder::QualifyDomain => {
                self.domain
            }
            Placeholder::LocalPart | Placeholder::SenderLocalPart => self.local,
            Placeholder::Address | Placeholder::Sender => &self.address,
            _ => "",
        })
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }

    fn tables(&self) -> &Tables {
        self.tables
    }

    fn looked_up(&self, table: &str, key: &str, _: Option<&str>) {
        self.lookups.borrow_mut().push((table.to_owned(), key.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{configuration::Configuration, example::tests::loaded};

    const POLICY_TEXT: &str = r#"
domains "inside" "a.example"
hosts "near" { table "near"; }
routers {
    redirect "long" to="{local_part}@{table:long:{domain}}"
    redirect "users" domains="+inside" to="{table:users/people:{local_part}}" allow-fail=#true
    redirect "aliases" domains="+inside" to="{table:domains/{domain}/aliases:{local_part}}"
    redirect "members" domains="lists.example" to-lines="lists/{local_part}/members"
    manualroute "routes" route="{table:routes:{domain}}" transport="smtp"
    manualroute "ports" route="{table:ports:{address}}:2525" transport="smtp"
}
transports { smtp "smtp" port=25; }
"#;

    /// Returns the errors in a table with this path and text.
    fn refused(path: &str, text: &str) -> Vec<String> {
        let mut files: BTreeMap<String, Vec<u8>> =
            ["tables/near", "tables/long", "tables/routes", "tables/ports", "users/people"]
                .map(|path| (path.to_owned(), Vec::new()))
                .into();
        files.insert(POLICY.to_owned(), POLICY_TEXT.as_bytes().to_vec());
        files.insert(path.to_owned(), text.as_bytes().to_vec());
        let configuration =
            Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"));
        let faults = configuration.routes().faults(&|looked_at| looked_at == path);
        assert!(configuration.routes().faults(&|_| false).is_empty());
        faults.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn faults_have_file_line_and_correction() {
        for (path, text, expected) in [
            (
                "domains/a.example/aliases",
                "# of /etc/aliases\nroot: |/bin/sh\nall: :include:/etc/all\nfred:\nold: :fail: gone\n",
                &[
                    "domains/a.example/aliases:2: \"|/bin/sh\" would run a program; write an address",
                    "aliases:3: \":include:/etc/all\" would read a file",
                    "aliases:4: \"fred\" has no address",
                    "aliases:5: `:fail:` is only for routers with allow-fail",
                ][..],
            ),
            // The router of this table has `allow-fail`.
            ("users/people", "gone :fail: moved\nann a@x b@x\n", &["users/people:2: \"a@x b@x\""]),
            (
                "lists/p/settings",
                "size: 1\nposting: moderatd\n",
                &["lists/p/settings:2: posting: expected"],
            ),
            ("lists/p/bans", "@x.example\ntwo words\n", &["lists/p/bans:2: expected one address"]),
            ("lists/p/members", "a@x\n\na@x;b@x\n", &["lists/p/members:3: \"a@x;b@x\""]),
            (
                "tables/routes",
                "a.example mx1.example,mx2.example:26\nb.example mail.example:smtp\nc.example http://c.example/\n",
                &["tables/routes:2: \"mail.example:smtp\" in a route", "tables/routes:3: "],
            ),
            ("tables/ports", "a@b.example mail.example:1\n", &["tables/ports:1: "]),
            ("tables/long", "long.example short..example\n", &["tables/long:1: "]),
            (
                "tables/long",
                "“long.example” a.example\nbücher.example a.example\nxn--bcher-kva.example b.example\n",
                &[
                    "long:1: \"“long.example”\" has “ in it",
                    "long:3: \"xn--bcher-kva.example\" is already in line 2",
                ],
            ),
            (
                "tables/other",
                "10.0.0.0/8\n10.1.0.0/33 x\n2001:db8::/129\n",
                &[
                    "other:2: 10.1.0.0/33 is not a network",
                    "other:3: 2001:db8::/129 is not a network",
                ],
            ),
        ] {
            let found = refused(path, text);
            assert_eq!(found.len(), expected.len(), "{path}: {found:#?}");
            for (found, expected) in found.iter().zip(expected) {
                assert!(found.contains(expected), "{expected}: {found}");
            }
        }
    }

    #[test]
    fn working_tables_have_no_faults() {
        for (path, text) in [
            (
                "domains/a.example/aliases",
                "root: Ann Other <ann@a.example>, ben\nx: \"a b\"@c.example\ny: z@[192.0.2.1]\n",
            ),
            (
                "tables/routes",
                "a.example [2001:db8::1]:26 b.example/mx\nb.example 192.0.2.1\nc.example\n",
            ),
            ("tables/routes", "bücher.example mail.example::25 byname\n"),
            ("tables/long", "long.example a.example\n*.example b.example\n"),
            ("tables/free", "O=Example,CN=x 1.2.3 is it; or isn’t it? <a b>\n1.2.3 x\n"),
            ("users/people", "ann\nben ben@b.example\n"),
        ] {
            assert_eq!(refused(path, text), Vec::<String>::new(), "{path}");
        }
        assert_eq!(loaded().routes().faults(&|_| true), Vec::new());
    }
}
