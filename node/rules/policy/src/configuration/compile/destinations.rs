//! Compiles `destination` statements, which limit the connections and the rate to groups of hosts.

use std::net::IpAddr;

use kdl::KdlNode;
use ppsw_mail::{message::date::parse_exim_time, smtp::address::is_domain};

use crate::{
    destinations::{DEFAULTS, DestinationLimits, DestinationRule, words},
    language::{
        compiler::Compiler,
        source::{Setting, number, text},
    },
    rate::Rate,
};

/// The number of statements is limited, because each transaction searches all of them.
const RULES_MAX: usize = 200;
const CONNECTIONS_MAX: u64 = 10_000;
const OPTIONS: [&str; 4] = ["hosts", "transports", "connections", "rate"];

/// Compiles the statements. `transports` is the block of that name.
pub(in crate::configuration) fn compile(
    nodes: &[&KdlNode],
    transports: Option<&KdlNode>,
    compiler: &mut Compiler<'_>,
) -> DestinationLimits {
    let transport_names =
        transports.and_then(KdlNode::children).into_iter().flat_map(|block| block.nodes());
    let transport_names: Vec<&str> =
        transport_names.filter_map(|node| node.get(0)?.as_string()).collect();
    let mut rules: Vec<DestinationRule> = Vec::new();
    for node in nodes {
        let Some(rule) = compile_rule(node, &transport_names, compiler) else { continue };
        if rules.iter().any(|other| other.name == rule.name) {
            let what = format!("destination {:?} is defined twice; merge the two", rule.name);
            compiler.errors.at(node.name().span(), what);
        } else if rules.len() == RULES_MAX {
            compiler
                .errors
                .at(node.name().span(), format!("expected at most {RULES_MAX} destinations"));
        }
        rules.push(rule);
    }
    DestinationLimits(rules)
}

/// Whether a word is a host name, optionally after `*`.
fn is_host_pattern(word: &str) -> bool {
    let name = word.strip_prefix('*').unwrap_or(word);
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
}

/// Whether a pattern can match the name of a host, which has neither a port nor a final dot.
fn can_match(pattern: &str) -> bool {
    is_domain(&pattern.replace('*', "x")) || pattern.parse::<IpAddr>().is_ok()
}

/// Compiles one statement.
fn compile_rule(
    node: &KdlNode,
    transport_names: &[&str],
    compiler: &mut Compiler<'_>,
) -> Option<DestinationRule> {
    let name = compiler.name(node)?.to_owned();
    let errors = &mut compiler.errors;
    // The name of a provider is enough to change its limits.
    let hosts =
        DEFAULTS.iter().find(|it| it.name == name).map(|it| it.hosts.clone()).unwrap_or_default();
    let mut rule =
        DestinationRule { name, hosts, transports: Vec::new(), connections: None, rate: None };
    for setting in Setting::inner(node, errors) {
        if !OPTIONS.contains(&setting.name) {
            errors.unknown(setting.span, "option of a destination", setting.name, OPTIONS);
            continue;
        }
        let Some(entry) = setting.value("one value", errors) else { continue };
        match setting.name {
            "hosts" => {
                rule.hosts = words(&text(entry, "host names", errors)?.to_ascii_lowercase());
                if rule.hosts.is_empty() || !rule.hosts.iter().all(|host| is_host_pattern(host)) {
                    errors.at(
                        entry.span(),
                        "expected names of mail servers, such as \"mx.example.org *.example.net\"",
                    );
                } else if let Some(host) = rule.hosts.iter().find(|host| !can_match(host)) {
                    let what = format!(
                        "{host:?} matches no host; write its name without a port or a final dot"
                    );
                    errors.warn(entry.span(), what);
                }
            }
            "transports" => {
                rule.transports = words(text(entry, "names of transports", errors)?);
                for name in
                    rule.transports.iter().filter(|name| !transport_names.contains(&name.as_str()))
                {
                    errors.unknown(
                        entry.span(),
                        "transport",
                        name,
                        transport_names.iter().copied(),
                    );
                }
            }
            "connections" => {
                rule.connections = u32::try_from(number(entry, CONNECTIONS_MAX, errors)?).ok();
                if rule.connections == Some(0) {
                    errors.help(
                        entry.span(),
                        "expected at least 1",
                        "`ppswctl suspend` stops deliveries",
                    );
                }
            }
            // The only remaining option is `rate`.
            _ => {
                rule.rate = Rate::parse(text(entry, "a rate", errors)?, parse_exim_time);
                if rule.rate.is_none() {
                    errors.at(
                        entry.span(),
                        "expected a number of messages and a time, such as \"600/1m\"",
                    );
                }
            }
        }
    }
    if rule.hosts.is_empty() && rule.transports.is_empty() {
        errors.at(
            node.name().span(),
            "expected hosts or transports, which say where the limits apply",
        );
    }
    Some(rule)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        configuration::Configuration,
        files::POLICY,
        route::{ClientOptions, Destination, Host, Protocol, Tls},
    };

    fn loaded(statements: &str) -> Result<DestinationLimits, String> {
        let policy = format!("{statements}\ntransports {{ smtp \"smtp\"; smtp \"slow\"; }}\n");
        let loaded =
            Configuration::from_files(&BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]));
        loaded.map(|it| it.options().destinations.clone()).map_err(|errors| format!("{errors:?}"))
    }

    fn to(hosts: &str, transport: &str) -> Destination {
        let host = |(preference, name): (u16, &str)| Host {
            name: name.to_owned(),
            addresses: Vec::new(),
            port: 25,
            preference,
            mx: true,
            demands: Default::default(),
        };
        Destination {
            router: String::new(),
            transport: transport.to_owned(),
            protocol: Protocol::Smtp,
            hosts: (0..).zip(hosts.split(' ')).map(host).collect(),
            has_fixed_route: false,
            strip_nul: false,
            tls: Tls::May,
            client: ClientOptions::default(),
            program: None,
        }
    }

    #[test]
    fn best_host_selects_the_limits() {
        let limits = loaded(
            r#"destination "slow" transports="slow" connections=1
               destination "google" connections=5 rate="600/1m"
               destination "orange"
               destination "partner" hosts="MX.partner.example" { connections 3; }"#,
        );
        let limits = limits.unwrap();
        for (hosts, transport, name, connections) in [
            ("ASPMX.L.GOOGLE.COM backup.example", "smtp", "google", Some(5)),
            ("mx.example aspmx.l.google.com", "smtp", "mx.example", None),
            ("notgoogle.com", "smtp", "notgoogle.com", None),
            ("mx.partner.example", "smtp", "partner", Some(3)),
            ("mx.partner.example", "slow", "mx.partner.example (slow)", Some(1)),
            ("mta5.am0.yahoodns.net", "smtp", "yahoo", Some(10)),
            ("smtp-in.orange.fr", "smtp", "orange", None),
        ] {
            let to = to(hosts, transport);
            let (found, rule) = limits.of(&to, false);
            assert_eq!((&*found, rule.and_then(|rule| rule.connections)), (name, connections));
        }
    }

    #[test]
    fn host_that_can_never_match_causes_a_warning() {
        for (hosts, count) in
            [("mx.example:25", 1), ("mx.example.", 1), ("a..example", 1), ("*.example ::1 *", 0)]
        {
            let policy = format!("destination \"x\" hosts=\"{hosts}\" connections=1");
            let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
            let warnings = Configuration::from_files(&files).unwrap().warnings();
            assert_eq!(warnings.len(), count, "{hosts}: {warnings:?}");
        }
    }

    #[test]
    fn mistakes_are_reported() {
        for (statement, expected) in [
            (r#"destination "x" connections=1"#, "expected hosts or transports"),
            (r#"destination "x" hosts="a.*.example""#, "names of mail servers"),
            (r#"destination "x" transports="slwo""#, "slow"),
            (r#"destination "google" connections=0"#, "at least 1"),
            (r#"destination "google" rate="600""#, "600/1m"),
            (r#"destination "google" conections=2"#, "connections"),
            ("destination \"google\"\ndestination \"google\"", "twice"),
        ] {
            let why = loaded(statement).unwrap_err();
            assert!(why.contains(expected), "{statement}: {why}");
        }
    }
}
