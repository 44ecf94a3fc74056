//! `balancer`: shows, sets and tests the service address, and configures its balancer.

mod client;
mod config;
mod test;

use std::fmt;

use comfy_table::{Table, presets};
use ppsw_base::levels::BALANCER_LEVEL;
use ppsw_control::{
    flow::entrance_notes,
    state::{Balancer, require_level},
};
use ppsw_proto::control::{self as pb, BalancerKind, PortRole, StatusReply};
use serde::Serialize;

pub(crate) use self::config::ConfigArgs;
use crate::{
    Failure,
    address::{Admin, Target},
    args::{BalancerCommand, SetBalancer},
    status,
};

pub(crate) async fn run(
    target: &Target,
    command: BalancerCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        BalancerCommand::Show => {
            let status = status::ask(&mut target.connect().await?).await?;
            crate::print(&Shown::new(&status), as_json);
            Ok(())
        }
        BalancerCommand::Set(args) => {
            let balancer = parse(args)?;
            configure(&mut target.connect().await?, Some(&balancer), as_json).await
        }
        BalancerCommand::Unset => configure(&mut target.connect().await?, None, as_json).await,
        BalancerCommand::Config(args) => {
            config::run(&status::ask(&mut target.connect().await?).await?, &args, as_json)
        }
        BalancerCommand::Test(args) => test::run(target, &args, as_json).await,
    }
}

fn parse(args: SetBalancer) -> Result<Balancer, Failure> {
    let described = pb::Balancer {
        kind: Balancer::kind_named(&args.balancer).into(),
        addresses: args.service_address,
        proxy_from: args.proxy_from,
        public_addresses: args.public_service_address,
    };
    Balancer::from_proto(&described).map_err(|error| Failure::Usage(error.to_string()))
}

async fn configure(
    admin: &mut Admin,
    balancer: Option<&Balancer>,
    as_json: bool,
) -> Result<(), Failure> {
    let settings = status::ask(admin).await?.settings.unwrap_or_default();
    require_level(&settings, BALANCER_LEVEL).map_err(Failure::Refused)?;
    let request = pb::SetBalancer { balancer: balancer.map(Balancer::to_proto) };
    admin.configure_balancer(request).await?;
    crate::print(&Facts::new(balancer), as_json);

    let Some(balancer) = balancer.filter(|_| !as_json) else { return Ok(()) };
    if balancer.kind != BalancerKind::Proxy {
        say!("Each node needs the address: run `systemctl enable --now ppsw-anycast` on it.");
    }
    say!("`ppswctl balancer config` prints the configuration of the balancer.");
    Ok(())
}

/// Returns the balancer that a status names.
fn of_status(status: &StatusReply) -> Option<Balancer> {
    Balancer::from_proto(status.balancer.as_ref()?).ok()
}

#[derive(Serialize)]
struct Facts {
    balancer: Option<&'static str>,
    service_addresses: Vec<String>,
    proxy_from: Vec<String>,
    public_service_addresses: Vec<String>,
}

impl Facts {
    fn new(balancer: Option<&Balancer>) -> Self {
        let described = balancer.map(Balancer::to_proto).unwrap_or_default();
        Self {
            balancer: balancer.map(Balancer::kind_name),
            service_addresses: described.addresses,
            proxy_from: described.proxy_from,
            public_service_addresses: described.public_addresses,
        }
    }
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(kind) = self.balancer else {
            return writeln!(
                f,
                "The cluster has no service address. `ppswctl balancer set` names one."
            );
        };
        writeln!(f, "balancer: {kind}")?;
        for (label, values) in [
            ("service address", &self.service_addresses),
            ("public service address", &self.public_service_addresses),
            ("PROXY headers from", &self.proxy_from),
        ] {
            if !values.is_empty() {
                writeln!(f, "{label}: {}", values.join(", "))?;
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    facts: Facts,
    nodes: Vec<Node<'a>>,
}

#[derive(Serialize)]
struct Node<'a> {
    id: u64,
    name: &'a str,
    /// The address of `/readyz`.
    http: &'a str,
    /// `None` if the node has not answered, or runs an older version.
    backends: Option<Vec<Backend<'a>>>,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Backend<'a> {
    service: &'static str,
    port: u32,
    target: &'a str,
}

impl<'a> Shown<'a> {
    fn new(status: &'a StatusReply) -> Self {
        let nodes = status.nodes.iter().filter_map(Node::new).collect();
        Self { facts: Facts::new(of_status(status).as_ref()), nodes }
    }
}

impl<'a> Node<'a> {
    /// Returns `None` for a witness.
    fn new(node: &'a pb::NodeStatus) -> Option<Self> {
        let member = node.member.as_ref().filter(|member| !member.witness)?;
        let entrance = node.report.as_ref().and_then(|report| report.entrance.as_ref());
        Some(Self {
            id: member.id,
            name: member.known_as(),
            http: &member.http,
            backends: entrance.map(|it| it.backends.iter().map(Backend::new).collect()),
            notes: entrance
                .map_or_else(|| vec!["has not reported its ports".to_owned()], entrance_notes),
        })
    }
}

impl<'a> Backend<'a> {
    fn new(backend: &'a pb::Backend) -> Self {
        let service = match backend.role() {
            PortRole::Unspecified => "other",
            PortRole::Smtp => "smtp",
            PortRole::Submission => "submission",
            PortRole::Submissions => "submissions",
            PortRole::Acme => "acme",
            PortRole::Https => "https",
        };
        Self { service, port: backend.port, target: &backend.target }
    }
}

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.facts)?;
        if self.facts.balancer.is_none() {
            return Ok(());
        }
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["node", "port at the service address", "health check", "notes"]);
        for node in &self.nodes {
            let backends = node.backends.iter().flatten();
            let ways = backends.map(|it| format!("{} ({}) to {}", it.port, it.service, it.target));
            table.add_row([
                format!("{} {}", node.id, node.name),
                Vec::from_iter(ways).join("\n"),
                format!("http://{}/readyz", node.http),
                node.notes.join("\n"),
            ]);
        }
        writeln!(f, "{table}")
    }
}
