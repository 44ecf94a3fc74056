//! `balancer test`: connects to the service address as a client would, until all nodes have answered.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use ppsw_base::units::counted;
use ppsw_control::state::Balancer;
use ppsw_proto::control::{BalancerKind, PortRole, StatusReply};
use serde::Serialize;

use super::client::{self, Greeting};
use crate::{
    Failure,
    address::{self, Target},
    args::BalancerTest,
    status,
};

/// The ports that are tested if the cluster cannot be asked.
const DEFAULT_PORTS: [u16; 2] = [25, 587];

const SUBMISSIONS_PORT: u16 = 465;

/// The most connections for each node. If a balancer chooses at random, it then misses a given node
/// in fewer than one of 20,000 tests.
const CONNECTIONS_PER_NODE: usize = 10;

/// The number of nodes that is assumed if the cluster cannot be asked.
const USUAL_NODES: usize = 3;

/// The test of a port ends after this many failures, because each may take long.
const FAILURES_MAX: usize = 3;

/// The facts that the results are compared with.
#[derive(Default)]
struct Expected {
    balancer: Option<Balancer>,
    /// The names of the nodes that should answer. Empty if the cluster cannot be asked.
    ready: BTreeSet<String>,
    /// The names of all members.
    members: BTreeSet<String>,
    ports: BTreeSet<u16>,
    /// The ports that begin with TLS.
    tls_ports: BTreeSet<u16>,
    /// The reasons that ready nodes give why a client gets no service, even after a greeting.
    obstacles: Vec<String>,
    client_address: Option<IpAddr>,
}

impl Expected {
    fn of(status: &StatusReply) -> Self {
        let mut expected = Self { balancer: super::of_status(status), ..Self::default() };
        for node in &status.nodes {
            let Some(member) = node.member.as_ref().filter(|it| !it.witness) else { continue };
            expected.members.insert(member.known_as().to_owned());
            let Some(report) = &node.report else { continue };
            if report.not_ready.is_empty() {
                let name = member.known_as();
                expected.ready.insert(name.to_owned());
                let obstacles = report.entrance.iter().flat_map(|entrance| &entrance.obstacles);
                expected.obstacles.extend(obstacles.map(|it| format!("{name} {}", it.text)));
            }
            for backend in report.entrance.iter().flat_map(|entrance| &entrance.backends) {
                let port = u16::try_from(backend.port).ok();
                match backend.role() {
                    PortRole::Smtp | PortRole::Submission => expected.ports.extend(port),
                    PortRole::Submissions | PortRole::Https => expected.tls_ports.extend(port),
                    PortRole::Acme | PortRole::Unspecified => {}
                }
            }
        }
        expected
    }
}

pub(super) async fn run(
    target: &Target,
    args: &BalancerTest,
    as_json: bool,
) -> Result<(), Failure> {
    let mut expected = Expected::default();
    if args.service_address.is_empty() || address::is_given(target) {
        match ask(target).await {
            Ok(status) => expected = Expected::of(&status),
            Err(failure) if args.service_address.is_empty() => return Err(failure),
            Err(failure) => note!("ppswctl: the nodes are unknown, because: {failure}"),
        }
    }
    expected.client_address = args.client_address;

    let mut report = Report {
        ok: expected.obstacles.is_empty(),
        ports: Vec::new(),
        problems: expected.obstacles.clone(),
    };
    for server in servers(args, &expected)? {
        let port = test_port(server, &expected).await;
        report.ok &= port.problems.is_empty();
        report.ports.push(port);
    }
    crate::print(&report, as_json);
    if report.ok {
        return Ok(());
    }
    Err(Failure::Found(
        "the test has found problems; `ppswctl status` may name their cause".to_owned(),
    ))
}

async fn ask(target: &Target) -> Result<StatusReply, Failure> {
    status::ask(&mut target.connect().await?).await
}

/// Combines the addresses and the ports to test.
fn servers(args: &BalancerTest, expected: &Expected) -> Result<Vec<SocketAddr>, Failure> {
    let addresses = match &expected.balancer {
        _ if !args.service_address.is_empty() => &args.service_address,
        Some(balancer) => &balancer.addresses,
        None => {
            let text = "the cluster has no service address: name one with --service-address, or \
                        run `ppswctl balancer set`";
            return Err(Failure::Usage(text.to_owned()));
        }
    };
    let is_tls = |port: &&u16| **port == SUBMISSIONS_PORT || expected.tls_ports.contains(port);
    if let Some(port) = args.port.iter().find(is_tls) {
        return Err(Failure::Usage(format!(
            "expected a port that begins with an SMTP greeting, but {port} begins with TLS: try it \
             with `openssl s_client -connect ADDRESS:{port}`"
        )));
    }
    let mut ports = args.port.clone();
    if ports.is_empty() {
        ports.extend(&expected.ports);
    }
    if ports.is_empty() {
        ports.extend(DEFAULT_PORTS);
    }
    let mut servers = Vec::new();
    for address in addresses {
        servers.extend(ports.iter().map(|port| SocketAddr::new(*address, *port)));
    }
    Ok(servers)
}

async fn test_port(server: SocketAddr, expected: &Expected) -> Port {
    let mut greetings: Vec<Greeting> = Vec::new();
    let mut failures = Vec::new();
    for _ in 0..CONNECTIONS_PER_NODE * expected.ready.len().max(USUAL_NODES) {
        match client::greet(server).await {
            Ok(greeting) => greetings.push(greeting),
            Err(error) => failures.push(error.to_string()),
        }
        let has_reached_all = !expected.ready.is_empty()
            && expected.ready.iter().all(|name| greetings.iter().any(|it| it.node == *name));
        if has_reached_all || failures.len() == FAILURES_MAX {
            break;
        }
    }
    Port::judge(server, &greetings, &failures, expected)
}

#[derive(Serialize)]
struct Report {
    ok: bool,
    ports: Vec<Port>,
    /// The problems that the nodes report themselves.
    problems: Vec<String>,
}

/// The results for one port of one address.
#[derive(Serialize)]
struct Port {
    address: SocketAddr,
    reached: Vec<Reached>,
    /// The ready nodes that have not answered. `None` if the cluster could not be asked.
    not_reached: Option<Vec<String>>,
    problems: Vec<String>,
}

#[derive(Serialize)]
struct Reached {
    node: String,
    connections: usize,
    saw: IpAddr,
    /// `None` if this machine cannot tell.
    saw_real_address: Option<bool>,
}

impl Port {
    fn judge(
        server: SocketAddr,
        greetings: &[Greeting],
        failures: &[String],
        expected: &Expected,
    ) -> Self {
        let mut port =
            Self { address: server, reached: Vec::new(), not_reached: None, problems: Vec::new() };
        let mut counts = BTreeMap::<&str, usize>::new();
        for failure in failures {
            *counts.entry(failure).or_default() += 1;
        }
        for (failure, count) in counts {
            port.problems.push(format!("{} failed: {failure}", counted(count, "connection")));
        }
        for greeting in greetings {
            port.add(greeting, expected);
        }
        port.reached.sort_by(|a, b| a.node.cmp(&b.node));
        if !expected.members.is_empty() {
            port.note_missing_nodes(expected, failures.len() < FAILURES_MAX);
        }
        port
    }

    fn add(&mut self, greeting: &Greeting, expected: &Expected) {
        let Greeting { node, seen, local } = greeting;
        if let Some(known) = self.reached.iter_mut().find(|it| it.node == *node && it.saw == *seen)
        {
            known.connections += 1;
            return;
        }
        if !expected.members.is_empty() && !expected.members.contains(node) {
            self.problems.push(format!("{node} is not a node of this cluster"));
        }

        // A connection to an address of this machine never passes the network.
        let is_inside = *local == self.address.ip();
        let real = expected.client_address.unwrap_or(*local);
        let saw_real_address = if is_inside { None } else { Some(*seen == real) };
        let problem = match saw_real_address {
            Some(true) => None,
            Some(false) => Some(format!(
                "{node} takes {real} for {seen}. If that is the balancer's address, every stranger gets its rights: \
                 make it send PROXY headers. If this machine is behind NAT, give its address with --client-address"
            )),
            None => Some(format!("this machine has {local} itself: run the test on another one")),
        };
        self.problems.extend(problem.filter(|problem| !self.problems.contains(problem)));
        self.reached.push(Reached {
            node: node.clone(),
            connections: 1,
            saw: *seen,
            saw_real_address,
        });
    }

    /// Lists the ready nodes that have not answered. That is a problem only if all connections have
    /// been made, and not with anycast, where routers may send each client to its nearest node.
    fn note_missing_nodes(&mut self, expected: &Expected, is_complete: bool) {
        let missing =
            expected.ready.iter().filter(|name| self.reached.iter().all(|it| it.node != **name));
        let missing = Vec::from_iter(missing.cloned());
        let is_anycast =
            expected.balancer.as_ref().is_some_and(|it| it.kind == BalancerKind::Anycast);
        if is_complete && !is_anycast && !missing.is_empty() {
            let names = missing.join(", ");
            self.problems.push(format!("the balancer has sent no connection to {names}"));
        }
        self.not_reached = Some(missing);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for port in &self.ports {
            writeln!(f, "{}", port.address)?;
            for Reached { node, connections, saw, saw_real_address } in &port.reached {
                let connections = counted(*connections, "connection");
                let remark = match saw_real_address {
                    Some(true) => ", this machine's real address",
                    Some(false) => ", WHICH IS NOT THIS MACHINE'S ADDRESS",
                    None => "",
                };
                writeln!(f, "  reached {node} ({connections}), which saw {saw}{remark}")?;
            }
            for node in port.not_reached.iter().flatten() {
                writeln!(f, "  did not reach {node}")?;
            }
            for problem in &port.problems {
                writeln!(f, "  problem: {problem}")?;
            }
        }
        for problem in &self.problems {
            writeln!(f, "problem: {problem}")?;
        }
        if self.ports.iter().any(|port| port.not_reached.is_none()) {
            writeln!(
                f,
                "Without the cluster's status, this test cannot tell whether nodes are missing, or would defer mail."
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: &str = "198.51.100.7";

    /// Judges greetings, each of which is a node's name and the address that it has seen.
    fn problems(kind: BalancerKind, local: &str, greetings: &[[&str; 2]]) -> String {
        let names = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let balancer =
            Balancer { kind, addresses: vec![], proxy_from: vec![], public_addresses: vec![] };
        let expected = Expected {
            balancer: Some(balancer),
            ready: names.clone(),
            members: names,
            ..Expected::default()
        };
        let greetings = Vec::from_iter(greetings.iter().map(|[node, seen]| Greeting {
            node: (*node).to_owned(),
            seen: seen.parse().unwrap(),
            local: local.parse().unwrap(),
        }));
        Port::judge("192.0.2.10:25".parse().unwrap(), &greetings, &[], &expected)
            .problems
            .join("\n")
    }

    #[test]
    fn only_real_addresses_on_all_nodes_pass() {
        use BalancerKind::{Anycast, Ipvs, Proxy};
        assert_eq!(problems(Proxy, CLIENT, &[["a", CLIENT], ["b", CLIENT]]), "");
        assert_eq!(problems(Anycast, CLIENT, &[["a", CLIENT]]), "");
        assert!(problems(Ipvs, CLIENT, &[["a", CLIENT]]).contains("no connection to b"));
        assert!(
            problems(Proxy, CLIENT, &[["a", CLIENT], ["b", "10.0.0.9"]]).contains("for 10.0.0.9")
        );
        assert!(problems(Anycast, CLIENT, &[["c", CLIENT]]).contains("not a node"));
        assert!(problems(Anycast, "192.0.2.10", &[["a", "192.0.2.10"]]).contains("on another one"));
    }
}
