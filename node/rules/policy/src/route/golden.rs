//! Golden tests of routing. `golden/cambridge.txt` contains addresses and where the policy of
//! `deploy/cambridge` sends them. Its lists have the routers of the paper, which are in
//! `deploy/list-program.kdl`.

#![allow(clippy::disallowed_methods, reason = "files of the repository")]

use std::{collections::BTreeMap, fmt::Write as _, path::Path, sync::Arc};

use super::*;
use crate::{configuration::Configuration, dns::FixedDns};

const CASES: &str = include_str!("golden/cambridge.txt");
const WORLD: &str = include_str!("golden/world.txt");
/// Aliases that are refused in new versions, but may exist in stored ones.
const STORED: &str = include_str!("golden/hills-aliases");
const LIST_PROGRAM: &str = include_str!("../../../../../deploy/list-program.kdl");

/// The file of cases must contain at least this number of addresses.
const ADDRESSES_MIN: usize = 200;

fn configuration() -> Arc<Configuration> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/cambridge");
    let mut files = ppsw_policy_dir::read_tree(&dir).unwrap();
    files.get_mut("domains/hills.cam.ac.uk/aliases").unwrap().extend(STORED.bytes());
    files.get_mut("users/cam_aliases").unwrap().extend(b"mover spqr7@hermes.cam.ac.uk\n");
    files.get_mut("tables/domainlist").unwrap().extend(b"unmanaged.cam.ac.uk\n");
    let mover = crate::accounts::Account::of_record("mover");
    files.insert(mover.table(), b"mover: forward=spqr8@hermes.cam.ac.uk,no\n".to_vec());
    let policy = files.get_mut("policy.kdl").unwrap();
    *policy = String::from_utf8_lossy(policy)
        .replace("lists \"lists\" domains=\"lists.cam.ac.uk\"", block("\nrouters {"))
        .replace("\ntransports {", &format!("\ntransports {{{}", block("\ntransports {")))
        .into_bytes();
    Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"))
}

/// Returns the content of the block of [`LIST_PROGRAM`] that begins with `start`.
fn block(start: &str) -> &'static str {
    LIST_PROGRAM.split_once(start).unwrap().1.split_once("\n}").unwrap().0
}

/// Loads the DNS records of `golden/world.txt`.
fn world() -> FixedDns {
    let mut dns = FixedDns::default();
    for line in WORLD.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        dns = match *line.split(' ').collect::<Vec<_>>() {
            ["MX", name, preference, "."] => dns.with_mx(name, preference.parse().unwrap(), ""),
            ["MX", name, preference, host] => dns.with_mx(name, preference.parse().unwrap(), host),
            ["A", name, address] => dns.with_address(name, address.parse().unwrap()),
            ["EMPTY", name] => dns.empty(name),
            ["BROKEN", name] => {
                dns.broken(name).broken(&format!("sub.{name}")).broken(&format!("mail.{name}"))
            }
            _ => panic!("expected a record: {line}"),
        };
    }
    dns
}

/// An address to route, with the facts about its message.
struct Case<'a> {
    address: &'a str,
    sender: &'a str,
    personality: &'a str,
}

/// The ways in which one router has treated the addresses so far.
#[derive(Clone, Copy, Default)]
struct Coverage {
    has_taken: bool,
    has_left_to_others: bool,
}

/// Parses `ADDRESS [from=SENDER] [by=PERSONALITY]`.
fn case(line: &str) -> Case<'_> {
    let mut sender = "";
    let mut personality = "mx";
    let mut rest = line;
    while let Some((before, word)) = rest.rsplit_once(' ') {
        if let Some(from) = word.strip_prefix("from=") {
            sender = from;
        } else if let Some(by) = word.strip_prefix("by=") {
            personality = by;
        } else {
            break;
        }
        rest = before;
    }
    Case { address: rest, sender, personality }
}

fn shown(target: &Target) -> String {
    let from = target.errors_to.as_ref().map_or(String::new(), |from| format!(" F={from}"));
    let what = match &target.result {
        RouteResult::Deliver(to) => {
            let hosts = to
                .hosts
                .iter()
                .map(|host| format!("{}:{}/{}", host.name, host.port, host.preference));
            let program = to.program.iter().map(|program| program.words.join(" "));
            let to_what = hosts.chain(program).collect::<Vec<_>>().join(" ");
            return format!("=> {} {} {to_what}{from}", target.address, to.router);
        }
        RouteResult::Fail(why) => format!("** {} {why}", target.address),
        RouteResult::Defer(why) => format!("== {} {why}", target.address),
        RouteResult::Expand(into) => format!("expands to {}", into.join(" ")),
    };
    format!("{what}{from}")
}

#[test]
fn example_has_no_faults() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/cambridge");
    assert_eq!(ppsw_policy_dir::faults(&dir), Vec::new());
}

#[tokio::test]
async fn addresses_are_routed_as_recorded() {
    let configuration = configuration();
    let dns = world();
    let mut actual = String::new();
    let mut addresses = 0;
    let mut coverage = BTreeMap::new();
    for line in CASES.lines().filter(|line| !line.starts_with(' ')) {
        let _ = writeln!(actual, "{line}");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        addresses += 1;
        let Case { address, sender, personality } = case(line);
        let context = MessageContext { sender, personality, ..<_>::default() };
        let targets = route(configuration.routes(), &dns, &context, address).await;
        for target in &targets {
            let _ = writeln!(actual, "    {}", shown(target));
        }
        let verified = match verify(configuration.routes(), &dns, &context, address).await {
            Verified::Yes(Some(to)) => format!("yes, {}", to.address),
            Verified::Yes(None) => "yes, several".to_owned(),
            Verified::No(why) => format!("no, {why}"),
            Verified::Later(why) | Verified::Unresolved(why) => format!("later, {why}"),
        };
        let _ = writeln!(actual, "    verified: {verified}");
        record_coverage(&configuration, &dns, &context, address, &mut coverage).await;
    }
    assert!(addresses >= ADDRESSES_MIN, "{addresses} addresses");
    if std::env::var_os("PPSW_GOLDEN_WRITE").is_some() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/route/golden/cambridge.txt");
        std::fs::write(path, actual).unwrap();
        return;
    }
    for (number, (expected, actual)) in CASES.lines().zip(actual.lines()).enumerate() {
        assert_eq!(expected, actual, "cambridge.txt:{}", number + 1);
    }
    assert_eq!(CASES.lines().count(), actual.lines().count());
    assert_all_routers_are_covered(&configuration, &coverage);
}

/// Notes, by router name, how an address is treated in delivery and in verification.
async fn record_coverage(
    configuration: &Configuration,
    dns: &FixedDns,
    context: &MessageContext<'_>,
    address: &str,
    coverage: &mut BTreeMap<String, Coverage>,
) {
    for verifies in [false, true] {
        let (_, steps) = explain(configuration.routes(), dns, context, address, verifies).await;
        for tried in steps.into_iter().flat_map(|stop| stop.routers) {
            let taken = tried.decides && !tried.outcome.starts_with("declines");
            let seen = coverage.entry(tried.name).or_default();
            seen.has_taken |= taken;
            seen.has_left_to_others |= !taken;
        }
    }
}

fn assert_all_routers_are_covered(
    configuration: &Configuration,
    coverage: &BTreeMap<String, Coverage>,
) {
    let routers = &configuration.routes().routing.routers;
    for (index, router) in routers.iter().enumerate() {
        let seen = coverage.get(&router.name).copied().unwrap_or_default();
        assert!(seen.has_taken, "router {} never took an address", router.name);
        // No router follows the last one, so it may take everything.
        let passes = seen.has_left_to_others || index + 1 == routers.len();
        assert!(passes, "router {} never left an address to others", router.name);
    }
}

#[tokio::test]
async fn mail_hosts_with_unusable_addresses_are_ignored() {
    let configuration = configuration();
    let context = MessageContext { sender: "", personality: "mx", ..<_>::default() };
    for (address, is_ignored) in [
        ("127.0.0.1", true),
        ("::", true),
        ("::1", true),
        ("::127.0.0.1", true),
        ("::ffff:127.0.0.1", true),
        ("fe80::1", true),
        ("febf::1", true),
        ("fec0::1", true),
        ("fc00::1", true),
        ("fd12:3456:789a::25", true),
        ("ff02::1", true),
        ("100::1", true),
        ("2001:db8::25", true),
        ("3fff::25", true),
        ("203.0.113.25", false),
        ("2606:2800:220:1::25", false),
        ("2a00:1450:400c::1a", false),
        ("2001:630:212::25", false),
        // An IPv4 address as NAT64 presents it.
        ("64:ff9b::203.0.113.25", false),
    ] {
        let dns = FixedDns::default()
            .with_mx("x.example", 10, "mail.x.example")
            .with_address("mail.x.example", address.parse().unwrap());
        let verified = verify(configuration.routes(), &dns, &context, "a@x.example").await;
        assert_eq!(matches!(verified, Verified::No(_)), is_ignored, "{address}");
    }
}
