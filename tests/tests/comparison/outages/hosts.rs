//! The next hops. Each has a port of its own, so that it can stop listening while the others go on.

use std::net::TcpStream;

use ppsw_tests::{
    client::scripted::{Script, Server},
    cluster::PATIENCE,
    find, wait_for,
};
use tokio::runtime::{Builder, Runtime};

use super::scenario::Path;

pub(super) const STORE_PORT: u16 = 2624;
pub(super) const FOREIGN_PORT: u16 = 2625;

/// The port of the host to which a push moves the mail.
pub(super) const SPARE_PORT: u16 = 2626;

struct Host {
    server: Server,
    /// Dropping this also closes the connections that the node keeps open.
    _runtime: Runtime,
}

pub(super) struct Hosts {
    store: Option<Host>,
    /// This one answers for all foreign domains.
    foreign: Option<Host>,
    spare: Option<Host>,
}

impl Host {
    fn start(port: u16, script: Script) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let server = runtime.block_on(Server::start_at(([0, 0, 0, 0], port).into(), script));
        Self { server, _runtime: runtime }
    }
}

impl Hosts {
    /// Starts healthy hosts in the network namespace of this thread.
    pub(super) fn start() -> Self {
        Self {
            store: Some(Host::start(STORE_PORT, Path::Store.script())),
            foreign: Some(Host::start(FOREIGN_PORT, Path::ForeignDomains.script())),
            spare: None,
        }
    }

    /// Stops the host on a path, and starts it again if there is a script.
    pub(super) fn restart(&mut self, path: Path, script: Option<Script>) {
        let (host, port) = match path {
            Path::Store => (&mut self.store, STORE_PORT),
            Path::ForeignDomains => (&mut self.foreign, FOREIGN_PORT),
        };
        drop(host.take());
        // A program that another thread is starting keeps the socket open for a moment.
        wait_for("the host to stop listening", PATIENCE, || {
            TcpStream::connect(("127.0.0.1", port)).err()
        });
        *host = script.map(|script| Host::start(port, script));
    }

    pub(super) fn start_spare(&mut self, path: Path) {
        self.spare = Some(Host::start(SPARE_PORT, path.script()));
    }

    /// Counts the recipients for whom a running host has got a message with this subject.
    pub(super) fn copies(&self, subject: &str) -> usize {
        let field = format!("Subject: {subject}\r\n");
        let hosts = [&self.store, &self.foreign, &self.spare].into_iter().flatten();
        let mut messages = Vec::from_iter(hosts.flat_map(|host| host.server.complete()));
        messages.retain(|message| find(&message.data, &field).is_some());
        messages.iter().map(|message| message.rcpts.len()).sum()
    }
}
