//! The DNS, the next hops, the web server and the scanners around a node. Each run gets its own
//! servers, on the same addresses and with the same answers.

mod dns;
mod hop;
pub(crate) mod hosts;
mod keys;
pub(crate) mod machine;
mod scanners;
mod tls;

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    runtime::{Builder, Runtime},
};
use tokio_rustls::TlsAcceptor;

use self::{dns::Zone, keys::Keys, machine::Machine};
use crate::{pages, sites::Site, transcript::Place};

/// The ports of SMTP and LMTP that the policies use.
const MAIL_PORTS: [u16; 5] = [24, 25, 587, 2003, 2525];

pub(crate) struct World {
    pub(crate) keys: Keys,
    /// The lines that the site adds to `ppswd.toml`.
    pub(crate) node_settings: String,
    zone: Arc<Zone>,
    machine: Option<Machine>,
}

/// Something that a server has got from the node.
pub(crate) struct Arrival {
    pub(crate) place: Place,
    pub(crate) receiver: String,
    /// What has become of a recipient.
    pub(crate) fate: Option<String>,
    pub(crate) is_accepted: bool,
    pub(crate) bytes: Vec<u8>,
}

/// The servers of a run. They stop when this is dropped.
pub(crate) struct Servers {
    state: Arc<State>,
    _runtime: Runtime,
}

struct State {
    zone: Arc<Zone>,
    machine: Option<Machine>,
    acceptor: TlsAcceptor,
    mailboxes_are_full: AtomicBool,
    arrivals: Mutex<Vec<Arrival>>,
    /// The envelopes, each with one recipient, that no content has followed so far.
    envelopes: Mutex<Vec<String>>,
    /// The servers that have had a `ClientHello`.
    greeted: Mutex<BTreeSet<String>>,
}

impl World {
    /// Makes a world that has the hosts and domains that the text of the policies mentions.
    pub(crate) fn new(site: &Site, policies: &str) -> Self {
        let mut zone = Zone::new(site, policies);
        let keys = Keys::new(zone.host_names());
        zone.add(&format!("test._domainkey.{} TXT {}", site.domain, keys.dkim_record()));
        let mut node_settings = site.machine.map(Machine::settings).unwrap_or_default();
        if site.has_pages {
            node_settings += pages::SETTINGS;
        }
        Self { keys, node_settings, zone: Arc::new(zone), machine: site.machine }
    }

    /// Starts the servers in the network namespace of this thread, where every address is local.
    pub(crate) fn serve(&self) -> Servers {
        if let Some(machine) = self.machine {
            machine.set_up();
        }
        let state = Arc::new(State {
            zone: Arc::clone(&self.zone),
            machine: self.machine,
            acceptor: self.keys.acceptor(),
            mailboxes_are_full: AtomicBool::new(false),
            arrivals: Mutex::default(),
            envelopes: Mutex::default(),
            greeted: Mutex::default(),
        });
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let socket = UdpSocket::bind("127.0.0.1:53").await.unwrap();
            tokio::spawn(dns::serve(socket, Arc::clone(&self.zone)));
            for port in MAIL_PORTS {
                listen(port, &state, hop::serve).await;
            }
            listen(443, &state, tls::serve_https).await;
            listen(3310, &state, scanners::serve_clamd).await;
            listen(783, &state, scanners::serve_spamd).await;
        });
        Servers { state, _runtime: runtime }
    }
}

async fn listen<F>(port: u16, state: &Arc<State>, serve: fn(TcpStream, Arc<State>) -> F)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let has_ipv6 = state.machine.is_some_and(|machine| machine.has_ipv6);
    let listener =
        TcpListener::bind((if has_ipv6 { "::" } else { "0.0.0.0" }, port)).await.unwrap();
    let state = Arc::clone(state);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            tokio::spawn(serve(stream, Arc::clone(&state)));
        }
    });
}

impl Servers {
    /// Lets the mail stores defer all mail, or accept it again.
    pub(crate) fn fill_mailboxes(&self, are_full: bool) {
        self.state.mailboxes_are_full.store(are_full, Ordering::SeqCst);
    }

    /// Returns the first copy that an address has got since the arrivals were last taken.
    pub(crate) fn copy_for(&self, address: &str) -> Option<Vec<u8>> {
        let arrivals = self.state.arrivals.lock().unwrap();
        let receiver = format!("<{address}>");
        let found = arrivals.iter().find(|arrival| arrival.receiver.starts_with(&receiver));
        found.map(|arrival| arrival.bytes.clone())
    }

    pub(crate) fn take_arrivals(&self) -> Vec<Arrival> {
        for envelope in self.state.envelopes.lock().unwrap().drain(..) {
            self.state.record_bytes(Place::Envelopes, String::new(), envelope.into_bytes());
        }
        std::mem::take(&mut self.state.arrivals.lock().unwrap())
    }
}

impl State {
    /// A server calls this before it answers, so nothing is missing once the queue is at rest.
    fn record(&self, arrival: Arrival) {
        self.arrivals.lock().unwrap().push(arrival);
    }

    fn withdraw_envelope(&self, envelope: &str) {
        let mut envelopes = self.envelopes.lock().unwrap();
        if let Some(position) = envelopes.iter().position(|open| open == envelope) {
            envelopes.swap_remove(position);
        }
    }

    /// Records bytes that decide no recipient's fate.
    fn record_bytes(&self, place: Place, receiver: String, bytes: Vec<u8>) {
        self.record(Arrival { place, receiver, fate: None, is_accepted: false, bytes });
    }
}
