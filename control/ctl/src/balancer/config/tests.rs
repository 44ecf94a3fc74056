//! The tests in `tests/tests/deploy` give these configurations to the real programs.

use clap::Parser;
use ppsw_proto::control::PortRole;

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: ConfigArgs,
}

const BGP: &str = "--router-as 65000 --local-as 65010";

fn backend(role: PortRole, port: u32, target: &str) -> pb::Backend {
    pb::Backend { role: role.into(), port, target: target.to_owned() }
}

fn node(id: u64, smtp_port: u16) -> pb::NodeStatus {
    let member = pb::Member {
        id,
        control: format!("10.0.0.{id}:2590"),
        http: format!("10.0.0.{id}:2580"),
        ..Default::default()
    };
    let backends = vec![
        backend(PortRole::Smtp, 25, &format!("192.0.2.{id}:{smtp_port}")),
        backend(PortRole::Acme, 80, &format!("192.0.2.{id}:80")),
    ];
    let entrance = Some(pb::EntranceReport { backends, ..Default::default() });
    let report = Some(pb::NodeReport { entrance, ..Default::default() });
    pb::NodeStatus { member: Some(member), report, ..Default::default() }
}

fn cluster(kind: BalancerKind, addresses: &[&str]) -> pb::StatusReply {
    let is_proxy = kind == BalancerKind::Proxy;
    let balancer = pb::Balancer {
        kind: kind.into(),
        addresses: addresses.iter().map(ToString::to_string).collect(),
        proxy_from: Vec::from_iter(is_proxy.then(|| "192.0.2.24/32".to_owned())),
        ..Default::default()
    };
    let nodes = (1..=3).map(|id| node(id, if is_proxy { 3525 } else { 25 })).collect();
    pb::StatusReply { asked: 2, nodes, balancer: Some(balancer), ..Default::default() }
}

fn proxied() -> pb::StatusReply {
    cluster(BalancerKind::Proxy, &["192.0.2.25", "2001:db8::25"])
}

fn member(status: &mut pb::StatusReply, id: usize) -> &mut pb::Member {
    status.nodes[id - 1].member.as_mut().unwrap()
}

fn entrance(status: &mut pb::StatusReply, id: usize) -> &mut pb::EntranceReport {
    status.nodes[id - 1].report.as_mut().unwrap().entrance.as_mut().unwrap()
}

fn config(status: &pb::StatusReply, flags: &str) -> Result<Configuration, ConfigError> {
    let words = std::iter::once("config").chain(flags.split_whitespace());
    render(status, &Line::try_parse_from(words).unwrap().args)
}

#[track_caller]
fn assert_has(configuration: &Configuration, parts: &[&str]) {
    for part in parts {
        assert!(configuration.text.contains(part), "{part}:\n{configuration}");
    }
}

#[test]
fn haproxy_has_every_address_port_and_node() {
    let mut status = proxied();
    entrance(&mut status, 2).agent = "0.0.0.0:2570".to_owned();
    let found = config(&status, "").unwrap();
    assert_has(
        &found,
        &[
            "listen smtp-25\n    bind 192.0.2.25:25\n    bind [2001:db8::25]:25\n",
            "server node-1 192.0.2.1:3525 send-proxy-v2 weight 100 track health-1-25/node-1\n",
            "GET /readyz?port=3525 ",
            "server node-3 192.0.2.3:80 send-proxy-v2",
            "connect addr 192.0.2.3:3525 send-proxy",
            "connect addr 10.0.0.3:2580\n",
            "agent-addr 10.0.0.2 agent-port 2570",
        ],
    );
    assert_eq!(found.text.matches("agent-check").count(), 1);
    assert!(found.warnings.is_empty());
}

#[test]
fn silent_node_is_left_out_only_on_request() {
    let mut status = proxied();
    status.nodes[2].report = None;
    assert_eq!(config(&status, "").unwrap_err(), ConfigError::Silent(3));
    assert_eq!(config(&status, "--without 4").unwrap_err(), ConfigError::NoSuchNode(4));
    assert_eq!(config(&status, "--without 1,2,3").unwrap_err(), ConfigError::NoNodes);
    let found = config(&status, "--without 3").unwrap();
    assert_eq!(found.warnings, ["node 3 is left out because of --without"]);
    assert!(!found.text.contains("192.0.2.3"));
}

#[test]
fn witnesses_and_leaving_nodes_get_no_clients() {
    let mut status = proxied();
    member(&mut status, 2).witness = true;
    status.nodes[1].report = None;
    status.nodes[2].removal = Some(pb::Removal::default());
    let found = config(&status, "").unwrap();
    assert!(!found.text.contains("node-2") && !found.text.contains("node-3"));
    assert_eq!(found.warnings, ["node 3 is left out because it is being removed"]);
}

#[test]
fn differences_between_the_ports_of_nodes_are_reported() {
    let mut status = proxied();
    entrance(&mut status, 1).backends.push(backend(PortRole::Https, 443, "192.0.2.1:8443"));
    let found = config(&status, "").unwrap();
    assert_eq!(found.warnings.len(), 2);
    assert_has(&found, &["192.0.2.1:8443", "# Warning: node 3 does not serve port 443."]);

    entrance(&mut status, 2).backends.push(backend(PortRole::Smtp, 443, "192.0.2.2:443"));
    assert_eq!(config(&status, "").unwrap_err(), ConfigError::PortConflict(443));
    entrance(&mut status, 2).backends.retain(|backend| backend.role() == PortRole::Acme);
    assert_eq!(config(&status, "").unwrap_err(), ConfigError::NoPorts(2));
}

#[test]
fn unusable_reports_are_refused() {
    let changes: [fn(&mut pb::StatusReply); 5] = [
        |status| entrance(status, 1).backends[0].target += "\nprogram x",
        |status| entrance(status, 1).backends[0].port = 65536 + 25,
        |status| entrance(status, 1).agent = "mx.example.edu:2570".to_owned(),
        |status| member(status, 1).http.clear(),
        |status| member(status, 1).http = "127.0.0.1:2580".to_owned(),
    ];
    for change in changes {
        let mut status = proxied();
        change(&mut status);
        let error = config(&status, "").unwrap_err();
        assert!(matches!(error, ConfigError::Unusable { node: 1, .. }), "{error}");
    }
}

#[test]
fn flags_must_suit_the_balancer() {
    let unused = ConfigError::UnusedFlag { flag: "--install", kind: "proxy" };
    assert_eq!(config(&proxied(), "--install").unwrap_err(), unused);
    assert_eq!(config(&pb::StatusReply::default(), "").unwrap_err(), ConfigError::NoBalancer);
    for kind in [BalancerKind::Ipvs, BalancerKind::Anycast] {
        let error = config(&cluster(kind, &["192.0.2.25"]), "").unwrap_err();
        assert!(matches!(error, ConfigError::MissingFlag(_)), "{error}");
    }
    assert!(Line::try_parse_from(["config", "--interface", "eth0 }"]).is_err());
}

#[test]
fn keepalived_keeps_ports_and_ip_versions() {
    let mut status = cluster(BalancerKind::Ipvs, &["2001:db8::25", "192.0.2.25"]);
    let error = config(&status, "--interface eth0").unwrap_err();
    assert_eq!(error, ConfigError::NoNodeOfVersion("2001:db8::25".parse().unwrap()));

    entrance(&mut status, 1).backends.push(backend(PortRole::Smtp, 25, "[2001:db8::1]:25"));
    let found = config(&status, "--interface eth0 --second-director").unwrap();
    assert_has(
        &found,
        &[
            "priority 100\n",
            "virtual_ipaddress {\n        192.0.2.25\n",
            "virtual_ipaddress_excluded {\n        2001:db8::25\n",
            "real_server 2001:db8::1 25 {",
            "path /readyz?address=2001:db8::25\n",
            "# Warning: node 2 does not serve [2001:db8::25]:25.",
        ],
    );
    assert_eq!(found.text.matches("virtual_server").count(), 3);
    assert_eq!(found.text.matches("real_server").count(), 7);

    entrance(&mut status, 3).backends[0].target = "192.0.2.3:3525".to_owned();
    let error = config(&status, "--interface eth0").unwrap_err();
    assert_eq!(error, ConfigError::ChangedPort { node: 3, port: 25, found: 3525 });
}

#[test]
fn bird_announces_each_address_to_the_routers_of_its_version() {
    let mut status = cluster(BalancerKind::Anycast, &["203.0.113.25", "2001:db8:25::25"]);
    // The file of one node does not depend on the others.
    status.nodes[0].report = None;
    let error = config(&status, &format!("{BGP} --router 192.0.2.254")).unwrap_err();
    assert!(matches!(error, ConfigError::NoRouterOfVersion(_)), "{error}");
    let error = config(&status, &format!("{BGP} --router 192.0.2.254,fe80::1")).unwrap_err();
    assert!(matches!(error, ConfigError::UnusableRouter(_)), "{error}");

    let flags = format!("{BGP} --router 192.0.2.254,2001:db8::fe");
    assert_has(
        &config(&status, &flags).unwrap(),
        &[
            "router id 10.0.0.2;",
            "neighbor 2001:db8::fe as 65000;",
            "ipv4 { import none; export where net ~ [ 203.0.113.25/32 ];",
            "ipv6 { import none; export where net ~ [ 2001:db8:25::25/128 ];",
        ],
    );
    member(&mut status, 3).control = "[2001:db8::3]:2590".to_owned();
    assert_has(&config(&status, &format!("{flags} --node 3")).unwrap(), &["router id 10.25.0.3;"]);
    member(&mut status, 2).witness = true;
    assert_eq!(config(&status, &flags).unwrap_err(), ConfigError::Witness(2));
}
