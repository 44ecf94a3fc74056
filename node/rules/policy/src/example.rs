//! The policy of `deploy/cambridge` for one machine. `ppswd dev` clusters and tests use it.
//!
//! All rules and routers are those of the example. Only values that depend on the site differ: the port
//! of remote hosts, DNS lists, limits, and the servers of content filters.
//!
//! The example has three personalities: `mx` for mail from the Internet, `smart` for the site's own
//! hosts, and `submit` for users who log in.

mod world;

use std::{fmt::Write as _, io, net::SocketAddr};

use kdl::{KdlDocument, KdlEntry, KdlNode, KdlValue};

pub use world::{dns, eval_context};

/// Files of the example that are used unchanged.
const UNCHANGED_FILES: [(&str, &str); 14] = [
    ("tables/badtlds", include_str!("../../../../deploy/cambridge/tables/badtlds")),
    ("tables/domainlist", include_str!("../../../../deploy/cambridge/tables/domainlist")),
    ("tables/longshort", include_str!("../../../../deploy/cambridge/tables/longshort")),
    ("tables/nocallout", include_str!("../../../../deploy/cambridge/tables/nocallout")),
    ("tables/ppswnames", include_str!("../../../../deploy/cambridge/tables/ppswnames")),
    ("tables/relay_domains", include_str!("../../../../deploy/cambridge/tables/relay_domains")),
    (
        "domains/botolph.cam.ac.uk/aliases",
        include_str!("../../../../deploy/cambridge/domains/botolph.cam.ac.uk/aliases"),
    ),
    (
        "domains/botolph.cam.ac.uk/managers",
        include_str!("../../../../deploy/cambridge/domains/botolph.cam.ac.uk/managers"),
    ),
    (
        "domains/cam.ac.uk/aliases",
        include_str!("../../../../deploy/cambridge/domains/cam.ac.uk/aliases"),
    ),
    (
        "domains/hermes.cam.ac.uk/aliases",
        include_str!("../../../../deploy/cambridge/domains/hermes.cam.ac.uk/aliases"),
    ),
    (
        "domains/lists.cam.ac.uk/aliases",
        include_str!("../../../../deploy/cambridge/domains/lists.cam.ac.uk/aliases"),
    ),
    (
        "domains/ppsw.cam.ac.uk/aliases",
        include_str!("../../../../deploy/cambridge/domains/ppsw.cam.ac.uk/aliases"),
    ),
    ("lists/punting/members", include_str!("../../../../deploy/cambridge/lists/punting/members")),
    ("lists/punting/managers", include_str!("../../../../deploy/cambridge/lists/punting/managers")),
];
/// Loads a directory. `ppsw_policy_dir::load` would return the type of another build of this crate.
#[cfg(test)]
pub(crate) fn load(
    dir: &std::path::Path,
) -> Result<std::sync::Arc<crate::Configuration>, Vec<miette::Report>> {
    crate::Configuration::from_files(&ppsw_policy_dir::read_tree(dir).unwrap())
}

const POLICY: &str = include_str!("../../../../deploy/cambridge/policy.kdl");
const BAD_NETS: &str = include_str!("../../../../deploy/cambridge/tables/bad_nets");
const HELP_DESK: &str = include_str!("../../../../deploy/cambridge/users/helpdesk");
const SETTINGS: &str = include_str!("../../../../deploy/cambridge/users/settings");
const SPECIAL_ROUTES: &str = include_str!("../../../../deploy/cambridge/tables/special_routes");

/// One DNS list that replaces all lists of the policy.
const DNS_LIST: &str = "bl.example";
/// Connection limit for relay hosts. Tests need more than the 10 of the policy.
const CONNECTIONS_PER_RELAY_HOST: i128 = 200;
/// Limits of the load average. They are set to a value that is never reached.
const LOAD_LIMITS: [&str; 3] = ["smtp_load_reserve", "queue_only_load", "deliver_queue_load_max"];
const UNREACHABLE_LOAD: i128 = 10_000;
/// Kinds of filters that look for spam.
const SPAM_FILTER_KINDS: [&str; 2] = ["rspamd", "spamd"];
/// Time that a filter has to answer.
const FILTER_TIMEOUT: &str = "10s";

/// Returns the path and content of each file of the configuration.
///
/// `sink` receives all remote mail, and `lmtp` is the message store of every user. Node N, from 1
/// to `nodes`, has the addresses 127.10.N.1 (mx), 127.10.N.2 (smart) and 127.10.N.3 (submit).
/// `accounts` contains users and their crypt(3) hashes. `filters` contains kinds of content filters,
/// each with its server.
///
/// # Errors
/// If the example's policy is not valid KDL.
pub fn content(
    sink: SocketAddr,
    lmtp: SocketAddr,
    nodes: u16,
    accounts: &[(String, String)],
    filters: &[(&str, &str)],
) -> io::Result<Vec<(&'static str, String)>> {
    let mut files: Vec<(&str, String)> =
        UNCHANGED_FILES.iter().map(|(name, content)| (*name, (*content).to_owned())).collect();
    files.push(("policy.kdl", policy(sink.port(), filters)?));
    files.push(("tables/addrparams", addrparams(nodes)));
    files.push(("tables/bad_nets", without_loopback(BAD_NETS)));
    // This table lists the campus networks, whose hosts may relay. It gets only the lower half of
    // the loopback range, so that a test can be a stranger by connecting from 127.200.0.1.
    files.push(("tables/cudn_nets", "# Who may relay.\n127.0.0.0/9\n".to_owned()));
    files.push(("tables/special_routes", routes_to_sink(SPECIAL_ROUTES, sink)));
    files.push(("users/cyrus", user_table(accounts, |_, _| lmtp.to_string())));
    let aliases = user_table(accounts, |user, _| format!("{user}@hermes.cam.ac.uk"));
    files.push(("users/cam_aliases", aliases));
    files.push(("users/passwd", user_table(accounts, |_, hash| hash.to_owned())));
    files.push(("users/helpdesk", HELP_DESK.to_owned()));
    files.push(("users/cancelled", "# Users whose accounts are cancelled.\n".to_owned()));
    let comments = SETTINGS.split_inclusive('\n').filter(|line| line.starts_with('#'));
    files.push(("users/settings", comments.collect()));
    Ok(files)
}

/// Returns a table with a line for each account. `value` gets the user and their hash.
fn user_table(accounts: &[(String, String)], value: impl Fn(&str, &str) -> String) -> String {
    let mut text = String::new();
    for (user, hash) in accounts {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{user} {}", value(user, hash));
    }
    text
}

/// Returns the table `addrparams`, with the addresses of each node and of a load balancer.
fn addrparams(nodes: u16) -> String {
    const PERSONALITIES: [&str; 3] = [
        "name=mx.cam.ac.uk acl=mx",
        "name=ppsw.cam.ac.uk acl=smart",
        "name=smtp.hermes.cam.ac.uk acl=submit domain=hermes.cam.ac.uk msgsizelim=25M",
    ];
    let mut text = "# Parameters of our addresses.\n".to_owned();
    // The first personality gets 127.10.0.11 at the load balancer, and 127.10.N.1 at node N.
    for (index, personality) in PERSONALITIES.iter().enumerate() {
        let _ = writeln!(text, "127.10.0.{} {personality}", index + 11);
        for node in 1..=nodes {
            let _ = writeln!(text, "127.10.{node}.{} {personality}", index + 1);
        }
    }
    text
}

/// Removes the loopback range from the networks to which the example refuses to deliver, because
/// the servers that receive a dev cluster's mail listen there.
fn without_loopback(nets: &str) -> String {
    nets.lines().filter(|line| !line.starts_with("127.")).map(|line| format!("{line}\n")).collect()
}

/// Replaces the destination of each domain by the sink.
fn routes_to_sink(routes: &str, sink: SocketAddr) -> String {
    let domains = routes.lines().filter(|line| !line.starts_with('#'));
    let domains = domains.filter_map(|line| line.split_whitespace().next());
    domains.map(|domain| format!("{domain} {sink}\n")).collect()
}

/// Changes the port, DNS lists, limits and filters in the example's policy.
fn policy(smtp_port: u16, filters: &[(&str, &str)]) -> io::Result<String> {
    let mut document = KdlDocument::parse_v2(POLICY).map_err(io::Error::other)?;
    if !filters.is_empty()
        && let Some(block) = document.get_mut("filters")
    {
        block.set_children(filter_definitions(filters)?);
    }
    visit_nodes(&mut document, &mut |node| adapt_node(node, smtp_port, filters));
    Ok(without_missing_filters(document.to_string(), filters))
}

/// Returns the content of the block `filters`. Each filter is named after its kind.
fn filter_definitions(filters: &[(&str, &str)]) -> io::Result<KdlDocument> {
    let mut text = "\n".to_owned();
    for (kind, server) in filters {
        let _ = writeln!(text, "    {kind} {kind:?} server={server:?} timeout={FILTER_TIMEOUT:?}");
    }
    KdlDocument::parse_v2(&text).map_err(io::Error::other)
}

/// Returns the new value for a statement, if it is a limit that has to be raised.
fn raised_limit(statement: &str) -> Option<i128> {
    if statement == "smtp_accept_max_per_relay_host" {
        Some(CONNECTIONS_PER_RELAY_HOST)
    } else if LOAD_LIMITS.contains(&statement) {
        // All nodes, their clients and maybe a compiler share one machine.
        Some(UNREACHABLE_LOAD)
    } else {
        None
    }
}

/// Replaces the values in one statement that depend on the site.
fn adapt_node(node: &mut KdlNode, smtp_port: u16, filters: &[(&str, &str)]) {
    let name = node.name().value().to_owned();
    let has_value = node.entry(0).is_some();
    if has_value && let Some(limit) = raised_limit(&name) {
        for entry in node.entries_mut() {
            set_value(entry, KdlValue::Integer(limit));
        }
    }
    for entry in node.entries_mut() {
        match (name.as_str(), entry.name().map(|name| name.value())) {
            ("smtp", Some("port")) => set_value(entry, KdlValue::Integer(smtp_port.into())),
            (_, Some("passes")) => {
                let names = running_filters(entry.value().as_string().unwrap_or_default(), filters);
                // If none of these filters runs, the value has to stay as it is, because
                // `without_missing_filters` searches for that text to comment the statement out.
                if !names.is_empty() {
                    set_value(entry, KdlValue::String(names));
                }
            }
            (_, Some("dnslists")) => {
                let lists = entry.value().as_string().map(replacement_dns_list).unwrap_or_default();
                set_value(entry, KdlValue::String(lists));
            }
            _ => {}
        }
    }
}

/// Comments out the statements that need a filter which does not run. They stay visible behind
/// KDL's `/-`, so that people still see how to use them.
fn without_missing_filters(mut text: String, filters: &[(&str, &str)]) -> String {
    let has_scores = filters.iter().any(|(kind, _)| SPAM_FILTER_KINDS.contains(kind));
    if filters.is_empty() {
        text = text
            .replace("filters {", "/- filters {")
            .replace("require passes=\"virus spam\"", "/- require passes=\"virus spam\"");
    }
    if !has_scores {
        text = text.replace("deny    score-over=", "/- deny    score-over=");
    }
    if running_filters("virus", filters).is_empty() {
        text = text
            .replace("require passes=\"virus\"", "/- require passes=\"virus\"")
            .replace("endpass=#true passes=", "/- endpass=#true /- passes=");
    }
    text
}

/// Returns the running filters that stand for the example's filters `virus` and `spam`.
///
/// For example, if `clamd` and `spamd` run, `virus spam` becomes `clamd spamd`. Every kind that is
/// not a spam filter, even a milter, takes the place of `virus`. The result is empty if none fits.
fn running_filters(names: &str, filters: &[(&str, &str)]) -> String {
    let mut kinds = Vec::new();
    for (kind, _) in filters {
        let example_name = if SPAM_FILTER_KINDS.contains(kind) { "spam" } else { "virus" };
        if names.split(' ').any(|name| name == example_name) {
            kinds.push(*kind);
        }
    }
    kinds.join(" ")
}

/// Returns [`DNS_LIST`] in place of `lists`. The name to look up, which follows a `/`, is kept.
fn replacement_dns_list(lists: &str) -> String {
    match lists.split_once('/') {
        Some((_, subject)) => format!("{DNS_LIST}/{subject}"),
        None => DNS_LIST.to_owned(),
    }
}

fn visit_nodes(document: &mut KdlDocument, change: &mut dyn FnMut(&mut KdlNode)) {
    for node in document.nodes_mut() {
        change(node);
        if let Some(children) = node.children_mut() {
            visit_nodes(children, change);
        }
    }
}

/// Changes the value of an entry. A parsed entry remembers its source text and is printed from
/// that, so the text has to be replaced too.
fn set_value(entry: &mut KdlEntry, value: KdlValue) {
    if let Some(format) = entry.format_mut() {
        // Write texts in quotes, as the rest of the file does.
        format.value_repr = match &value {
            KdlValue::String(text) => format!("{text:?}"),
            value => value.to_string(),
        };
    }
    entry.set_value(value);
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use super::*;
    use crate::Configuration;

    /// Loads the configuration of a cluster with three nodes.
    pub(crate) fn loaded() -> Arc<Configuration> {
        let accounts: Vec<_> =
            (1..=9).map(|n| (format!("spqr{n}"), format!("$6$rounds=5000$x${n}"))).collect();
        let (sink, lmtp) = ("127.10.0.1:2525".parse(), "127.10.0.1:2424".parse());
        let files = content(sink.unwrap(), lmtp.unwrap(), 3, &accounts, &[]).unwrap();
        let files = files.into_iter().map(|(name, text)| (name.to_owned(), text.into_bytes()));
        let files: BTreeMap<_, _> = files.collect();
        Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"))
    }

    #[test]
    #[ignore = "slow"]
    fn all_personalities_scan_for_viruses_and_only_the_mx_for_spam() {
        let names = |filters: &[(&str, &str)]| {
            let sink = "127.10.0.1:2525".parse().unwrap();
            let files = content(sink, sink, 3, &[], filters).unwrap();
            let files = files.into_iter().map(|(name, text)| (name.to_owned(), text.into_bytes()));
            let configuration = Configuration::from_files(&files.collect()).unwrap();
            ["mx", "submit", "smart", "local"].map(|acl| {
                let needs = configuration.inspects_content(acl);
                let filters = needs.iter().flat_map(|needs| &needs.filters);
                let mut names: Vec<&str> = filters.map(|filter| &*filter.name).collect();
                names.sort_unstable();
                names.join(" ")
            })
        };
        let [clamd, spamd] = [("clamd", "127.0.0.1:3310"), ("spamd", "127.0.0.1:783")];
        assert_eq!(names(&[]), [""; 4]);
        assert_eq!(names(&[spamd]), ["spamd", "", "", ""]);
        assert_eq!(names(&[clamd, spamd]), ["clamd spamd", "clamd", "clamd", "clamd"]);
        assert_eq!(names(&[clamd, ("milter", "/run/milter")]), ["clamd milter"; 4]);
    }

    #[test]
    fn only_values_of_the_site_differ_from_the_example() {
        let text = policy(2525, &[]).unwrap().replace("/- ", "");
        assert_eq!(text.lines().count(), POLICY.lines().count());
        let site = ["dnslists=", "smtp \"smtp\" port=", "smtp_accept_max_per_relay_host"];
        for (ours, example) in text.lines().zip(POLICY.lines()) {
            let is_of_site = site.iter().chain(&LOAD_LIMITS).any(|word| example.contains(word));
            assert!(ours == example || is_of_site, "{ours}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn no_route_or_dns_list_leaves_the_machine() {
        let text = policy(2525, &[]).unwrap();
        assert!(text.contains("smtp \"smtp\" port=2525"), "{text}");
        assert!(text.contains("smtp_accept_max_per_relay_host 200"));
        let lists = text.lines().filter(|line| line.contains("dnslists="));
        assert!(lists.clone().count() >= 5);
        for line in lists {
            assert!(line.contains("dnslists=\"bl.example"), "{line}");
        }
        let configuration = loaded();
        let bad = |address: &str| {
            configuration.tables().get_net("bad_nets", address.parse().unwrap()).is_some()
        };
        assert!(!bad("127.10.0.1") && bad("10.0.0.1"));
        assert!(configuration.is_reserve_host("127.10.1.1".parse().unwrap()));
        assert!(!configuration.is_reserve_host("127.200.0.1".parse().unwrap()));
        assert_eq!(configuration.options().smtp_accept_max_per_relay_host, 200);
        assert_eq!(configuration.options().smtp_accept_max_per_host, 10);
        assert!(configuration.password_hash("SPQR3").unwrap().starts_with("$6$"));
        assert_eq!(configuration.password_hash("nobody"), None);
    }
}
