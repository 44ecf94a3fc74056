//! The name server and the mail servers of a comparison. They act as the schedule of the current run says.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;
use ppsw_smtp_kit::server::Connection;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

use crate::{
    comparison::{
        MessageState,
        schedule::{DOMAINS, Domain, Reputation, Schedule, Server, Trouble, View},
    },
    real::{
        HarnessError,
        names::{self, NOERROR, NXDOMAIN, TYPE_A},
        network::{self, Network},
    },
};

pub(super) const SMTP_PORT: u16 = 2700;
/// No fault affects this port, so every bounce is seen.
pub(super) const BOUNCE_PORT: u16 = 2701;
pub(super) const OUR_DOMAIN: &str = "ours.example";
/// The header field with the number of a message in its schedule.
pub(super) const NUMBER_FIELD: &str = "X-Comparison";

const SERVERS: [Server; 4] = [Server::Plain, Server::Strict, Server::Flaky, Server::Wrong];
const TYPE_MX: u8 = 15;
const REFUSED: u8 = 5;
const SLOW_ANSWER: Duration = Duration::from_secs(2);
const IDLE_MAX: Duration = Duration::from_secs(120);

/// One run of a schedule.
pub(super) struct Stage {
    pub(super) schedule: Schedule,
    /// `None` while the cluster is being set up.
    pub(super) begin: Option<Instant>,
    pub(super) fates: Vec<MessageState>,
    rng: StdRng,
}

pub(super) type World = Arc<Mutex<Stage>>;

impl Stage {
    pub(super) fn new(schedule: &Schedule) -> Self {
        Self {
            schedule: schedule.clone(),
            begin: None,
            fates: vec![MessageState::Waiting; schedule.messages.len()],
            rng: StdRng::seed_from_u64(schedule.seed),
        }
    }

    pub(super) fn has(&self, node: u16, trouble: Trouble) -> bool {
        self.begin.is_some_and(|begin| self.schedule.has(node, trouble, begin.elapsed()))
    }

    /// Notes the fate of a message. A second copy changes nothing, unless it has gone to the wrong server.
    pub(super) fn note(&mut self, number: usize, fate: MessageState) {
        if let Some(known) = self.fates.get_mut(number)
            && (*known == MessageState::Waiting || fate == MessageState::Arrived(Server::Wrong))
        {
            *known = fate;
        }
    }

    /// Returns the response code and the data of the record for a node's question.
    fn look_up(&self, node: u16, name: &str, kind: u8) -> (u8, Option<Vec<u8>>) {
        let view = self.schedule.view(node);
        if let Some(server) = SERVERS.into_iter().find(|server| host_name(*server) == name) {
            return (NOERROR, address_record(server, kind));
        }
        let domain = DOMAINS.into_iter().find(|domain| domain_name(*domain) == name);
        let is_missing = domain.is_none_or(|domain| domain == Domain::Missing);
        match domain.and_then(|domain| self.schedule.mail_host(node, domain)) {
            _ if name.is_empty() && view == View::RefusesRoot => (REFUSED, None),
            _ if name.is_empty() || name == OUR_DOMAIN => (NOERROR, None),
            _ if is_missing && view == View::Invents => {
                (NOERROR, address_record(Server::Wrong, kind))
            }
            Some(server) if kind == TYPE_MX => (NOERROR, Some(mx_data(server))),
            Some(_) => (NOERROR, None),
            None => (NXDOMAIN, None),
        }
    }
}

pub(super) fn domain_name(domain: Domain) -> String {
    match domain {
        Domain::Of(server) => format!("{server:?}.example"),
        other => format!("{other:?}.example"),
    }
    .to_ascii_lowercase()
}

fn host_name(server: Server) -> String {
    format!("mx.{}", domain_name(Domain::Of(server)))
}

fn address_of(server: Server) -> IpAddr {
    network::node(250 + server as u16, 0).ip()
}

fn mx_data(server: Server) -> Vec<u8> {
    let mut data = vec![0, 10];
    for label in host_name(server).split('.').chain([""]) {
        data.push(label.len() as u8);
        data.extend(label.bytes());
    }
    data
}

/// Starts the servers. The mail servers end with the runtime.
pub(super) fn start(network: Network, world: &World) -> Result<Runtime, HarnessError> {
    serve_names(world)?;
    let runtime = Runtime::new().map_err(|error| HarnessError::Program {
        command: "a runtime for the mail servers".to_owned(),
        reason: error.to_string(),
    })?;
    let mut listeners = vec![(network::harness(BOUNCE_PORT), None)];
    for server in SERVERS {
        network.add_to_harness(address_of(server))?;
        listeners.push((SocketAddr::new(address_of(server), SMTP_PORT), Some(server)));
    }
    for (address, server) in listeners {
        let listener = runtime
            .block_on(TcpListener::bind(address))
            .map_err(|error| HarnessError::Listen { address, error })?;
        let world = Arc::clone(world);
        runtime.spawn(async move {
            loop {
                if let Ok((stream, from)) = listener.accept().await {
                    let node = network::node_of(from).unwrap_or(1);
                    tokio::spawn(talk(Arc::clone(&world), server, node, stream));
                }
            }
        });
    }
    Ok(runtime)
}

fn serve_names(world: &World) -> Result<(), HarnessError> {
    let address = network::harness(names::PORT);
    let socket =
        UdpSocket::bind(address).map_err(|error| HarnessError::Listen { address, error })?;
    let socket = Arc::new(socket);
    let world = Arc::clone(world);
    std::thread::spawn(move || {
        let mut question = [0; 512];
        loop {
            let Ok((length, from)) = socket.recv_from(&mut question) else { continue };
            let Some(node) = network::node_of(from) else { continue };
            let stage = world.locked();
            let answer = names::respond(&question[..length], |name, kind| {
                Some(stage.look_up(node, name, kind))
            });
            let Some(answer) = answer.filter(|_| !stage.has(node, Trouble::DeadResolver)) else {
                continue;
            };
            let is_slow = stage.has(node, Trouble::SlowResolver);
            let socket = Arc::clone(&socket);
            std::thread::spawn(move || {
                std::thread::sleep(if is_slow { SLOW_ANSWER } else { Duration::ZERO });
                socket.send_to(&answer, from)
            });
        }
    });
    Ok(())
}

/// Serves one connection. Without `server`, it takes bounces.
async fn talk(
    world: World,
    server: Option<Server>,
    node: u16,
    stream: TcpStream,
) -> io::Result<()> {
    let (reputation, is_dropped) = {
        let Stage { schedule, rng, .. } = &mut *world.locked();
        let is_strict = server == Some(Server::Strict);
        let reputation = if is_strict { schedule.reputation(node) } else { Reputation::Good };
        (reputation, server == Some(Server::Flaky) && rng.random_bool(schedule.dropped))
    };
    if is_dropped {
        return Ok(());
    }
    let mut client = Connection::new(stream, IDLE_MAX);
    if reputation == Reputation::TurnedAway {
        client.reply("421 4.3.2 Service not available");
        return client.flush().await;
    }
    client.reply("220 comparison");
    client.flush().await?;
    while let Some(command) = client.command().await? {
        let reply = match (command.get(..4), reputation) {
            (Some("MAIL"), Reputation::OutsideSpf) => "550 5.7.23 SPF validation failed",
            (Some("RCPT"), Reputation::Listed) => "554 5.7.1 Client host blocked using bl.example",
            (Some("DATA"), _) => {
                client.reply("354 go on");
                client.flush().await?;
                let mut content = Vec::new();
                while !client.content(&mut content).await? {}
                if let Some(number) = number_in(&content) {
                    world
                        .locked()
                        .note(number, server.map_or(MessageState::Failed, MessageState::Arrived));
                }
                "250 2.0.0 taken"
            }
            (Some("QUIT"), _) => "221 bye",
            _ => "250 ok",
        };
        client.reply(reply);
        client.flush().await?;
    }
    Ok(())
}

/// Returns the number of a message, or of the one that a bounce returns.
fn number_in(content: &[u8]) -> Option<usize> {
    let start = String::from_utf8_lossy(&content[..content.len().min(16 << 10)]);
    let field = start.lines().find_map(|line| line.strip_prefix(NUMBER_FIELD)?.strip_prefix(": "));
    field?.parse().ok()
}

/// Returns the data of a server's A record, if that is the kind of record asked for.
fn address_record(server: Server, kind: u8) -> Option<Vec<u8>> {
    if kind != TYPE_A {
        return None;
    }
    Some(names::address_data(address_of(server)))
}
