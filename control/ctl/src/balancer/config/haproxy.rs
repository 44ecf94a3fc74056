//! The configuration of HAProxy, which sends a PROXY header to every port.

use std::{fmt, net::SocketAddr};

use ppsw_control::state::Balancer;
use ppsw_proto::control::PortRole;

use super::{
    members::{Backend, Members, Node},
    write_head,
};

const COMMON: &str = "
global
    log /dev/log local0 notice
    user haproxy
    group haproxy
    # After a reload, the old process keeps its sessions for longer than any SMTP command may take.
    hard-stop-after 15m

defaults
    # TLS ends at the nodes, so this machine needs no certificate.
    mode tcp
    log global
    option tcplog
    option dontlognull
    # Counting connections would favour a node that ends them at once because of a fault.
    balance roundrobin
    # If a node does not answer, the client gets another one.
    retries 3
    option redispatch 1
    timeout connect 3s
    timeout queue 10s
    # These are longer than the limits of the nodes, which end a silent session with a proper reply.
    timeout client 12m
    timeout server 12m
    option clitcpka
    option srvtcpka
    clitcpka-idle 60s
    clitcpka-intvl 10s
    clitcpka-cnt 3
    srvtcpka-idle 60s
    srvtcpka-intvl 10s
    srvtcpka-cnt 3
    # A busy node may answer slowly. A draining one says no at once.
    timeout check 5s

frontend stats
    mode http
    bind 127.0.0.1:8404
    option httplog
    timeout client 30s
    http-request use-service prometheus-exporter if { path /metrics }
    stats enable
    stats uri /
";

/// Notices a drain within 1.5 seconds, which is half of the default `drain_notice`.
const CHECK_TIMES: &str = "inter 1s fastinter 250ms fall 3 rise 2";

pub(super) struct Haproxy<'a> {
    balancer: &'a Balancer,
    members: &'a Members,
}

impl<'a> Haproxy<'a> {
    pub(super) const fn new(balancer: &'a Balancer, members: &'a Members) -> Self {
        Self { balancer, members }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.members.left_out.clone();
        for port in self.members.ports.keys() {
            for node in self.members.nodes.iter().filter(|node| backend(node, *port).is_none()) {
                warnings.push(format!("node {} does not serve port {port}", node.id));
            }
        }
        warnings
    }

    fn write_port(&self, f: &mut fmt::Formatter<'_>, port: u16, role: PortRole) -> fmt::Result {
        writeln!(f, "\nlisten {}-{port}", role_name(role))?;
        for address in &self.balancer.addresses {
            writeln!(f, "    bind {}", SocketAddr::new(*address, port))?;
        }
        for node in &self.members.nodes {
            let Some(backend) = backend(node, port) else { continue };
            let id = node.id;
            let target = backend.target;
            // The agent's percentage of the default weight, 1, would be zero.
            write!(f, "    server node-{id} {target} send-proxy-v2 weight 100")?;
            // The web servers follow the node's first port for mail.
            let checked = if backend.is_mail() { Some(backend) } else { first_for_mail(node) };
            if let Some(Backend { port, .. }) = checked {
                write!(f, " track health-{id}-{port}/node-{id}")?;
            }
            if let Some(agent) = node.agent.filter(|_| backend.is_mail()) {
                write!(f, " agent-check agent-addr {} agent-port {}", agent.ip(), agent.port())?;
                write!(f, " agent-inter 1s")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl fmt::Display for Haproxy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_head(f, &self.warnings())?;
        let networks = Vec::from_iter(self.balancer.proxy_from.iter().map(ToString::to_string));
        writeln!(f, "# This machine needs HAProxy 2.4 or newer, and the addresses after `bind`.")?;
        writeln!(f, "# The nodes accept its connections only from {}.", networks.join(", "))?;
        f.write_str(COMMON)?;
        for (port, role) in &self.members.ports {
            self.write_port(f, *port, *role)?;
        }
        writeln!(
            f,
            "\n# A node that fails its check gets no new clients, but keeps its sessions."
        )?;
        writeln!(
            f,
            "# A node answers for each port whether it trusts this machine. The connection to SMTP finds a firewall."
        )?;
        for node in &self.members.nodes {
            for backend in node.backends.iter().filter(|backend| backend.is_mail()) {
                write_check(f, node, backend)?;
            }
        }
        Ok(())
    }
}

fn backend(node: &Node, port: u16) -> Option<&Backend> {
    node.backends.iter().find(|backend| backend.port == port)
}

fn first_for_mail(node: &Node) -> Option<&Backend> {
    node.backends.iter().filter(|backend| backend.is_mail()).min_by_key(|backend| backend.role)
}

fn write_check(f: &mut fmt::Formatter<'_>, node: &Node, backend: &Backend) -> fmt::Result {
    let Backend { port, target, role } = backend;
    writeln!(f, "\nbackend health-{}-{port}", node.id)?;
    writeln!(f, "    option tcp-check")?;
    // A connection to port 465 would count as a failed TLS handshake.
    if *role == PortRole::Smtp {
        writeln!(f, "    tcp-check connect addr {target} send-proxy linger")?;
    }
    writeln!(f, "    tcp-check connect addr {}", node.http)?;
    writeln!(f, r#"    tcp-check send "GET /readyz?port={} HTTP/1.0\r\n\r\n""#, target.port())?;
    writeln!(f, r#"    tcp-check expect rstring "^HTTP/1[.][01] 200 ""#)?;
    writeln!(f, "    server node-{} {} send-proxy-v2 check {CHECK_TIMES}", node.id, node.http)
}

const fn role_name(role: PortRole) -> &'static str {
    match role {
        PortRole::Smtp => "smtp",
        PortRole::Submission => "submission",
        PortRole::Submissions => "submissions",
        PortRole::Acme => "acme",
        PortRole::Https => "https",
        // A newer node may have a service that this program does not know.
        PortRole::Unspecified => "port",
    }
}
