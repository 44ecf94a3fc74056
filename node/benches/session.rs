//! Measures the parts of a session: reading content, the rules, a table and a route.
//! `cargo bench -p ppsw-node`.

#![allow(clippy::unwrap_used, reason = "what fails ends the measurement")]
#![allow(clippy::disallowed_methods, reason = "a benchmark uses the machine as it is")]

#[path = "../../tests/src/measure.rs"]
mod measure;

use std::{collections::BTreeMap, fmt::Write as _, hint::black_box, path::Path, sync::Arc};

use async_trait::async_trait;
use measure::measure;
use ppsw_mail::smtp::{ContentReader, LineEnds};
use ppsw_policy::{
    Answer, CalloutRequest, Callouts, Configuration, Connection, EvaluationContext, LoadMetrics,
    Service, Stage, Transaction,
    clients::Clients,
    dns::FixedDns,
    rate::Rates,
    route::{MessageContext, route},
    tables::Tables,
};
use tokio::runtime::{Builder, Runtime};

const CONTENT_BYTES: usize = 64 << 10;
const TABLE_ENTRIES: usize = 100_000;

struct Quiet;

#[async_trait]
impl Callouts for Quiet {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        Answer::Yes
    }
}

impl LoadMetrics for Quiet {
    fn queue_length(&self) -> u64 {
        7
    }

    fn load(&self) -> Option<u32> {
        None
    }
}

fn cambridge() -> Arc<Configuration> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/cambridge");
    ppsw_policy_dir::load(&dir).unwrap()
}

fn dns() -> FixedDns {
    FixedDns::default()
        .with_mx("cam.ac.uk", 10, "mx.cam.ac.uk")
        .with_mx("example.org", 10, "mx.example.org")
        .with_address("mx.example.org", "203.0.113.1".parse().unwrap())
        .with_host("client.example.org", "198.51.100.7".parse().unwrap())
}

fn runtime() -> Runtime {
    Builder::new_current_thread().build().unwrap()
}

fn content() {
    let mut content = Vec::new();
    while content.len() < CONTENT_BYTES {
        content.extend_from_slice(
            b"A line of text, as long as lines of mail are in the mean, more or less.\r\n",
        );
        content.extend_from_slice(b"..and one that begins with a dot\r\n");
    }
    content.extend_from_slice(b".\r\n");
    let mut out = Vec::with_capacity(2 * content.len());
    measure("content of DATA, 64 KiB", content.len(), || {
        out.clear();
        let mut reader = ContentReader::data(LineEnds::Refuse);
        reader.read(black_box(&content), &mut out);
        assert!(reader.ended());
    });
}

fn connection() -> Connection {
    let client = "131.111.9.9:40000".parse().unwrap();
    let server = "131.111.8.140:25".parse().unwrap();
    let mut connection = Connection::new(client, server, Service::Smtp);
    connection.helo = Some("x.csi.cam.ac.uk".to_owned());
    connection
}

fn rules() {
    let configuration = cambridge();
    let runtime = runtime();
    let eval_context = EvaluationContext {
        dns: Arc::new(dns()),
        facts: Arc::new(Quiet),
        callouts: Arc::new(Quiet),
        rates: Rates::default().into(),
        clients: Clients::default(),
    };
    let transaction = Transaction {
        sender: "spqr1@hermes.cam.ac.uk".to_owned(),
        recipient: Some("spqr2@hermes.cam.ac.uk".to_owned()),
        recipients_accepted: 0,
        size_declared: Some(2_000),
        ..Transaction::default()
    };
    measure("rules of RCPT, new connection", 0, || {
        let mut connection = connection();
        let check = configuration.check(Stage::Rcpt, &mut connection, &transaction, &eval_context);
        runtime.block_on(check)
    });
}

fn tables() {
    let mut text = String::new();
    for n in 0..TABLE_ENTRIES {
        writeln!(text, "user{n:07}: user{n:07}@store-{}.example", n % 10).unwrap();
    }
    let files = BTreeMap::from([("tables/t".to_owned(), text.into_bytes())]);
    let tables = Tables::from_files(&files).unwrap();
    let keys: Vec<String> =
        (0..TABLE_ENTRIES).map(|n| format!("user{:07}", n * 7_919 % TABLE_ENTRIES)).collect();
    let mut keys = keys.iter().cycle();
    measure("look-up in a table of 100,000", 0, || tables.get("t", keys.next().unwrap()).is_some());
}

fn routes() {
    let configuration = cambridge();
    let dns = dns();
    let runtime = runtime();
    let context =
        MessageContext { sender: "someone@example.org", personality: "mx", ..<_>::default() };
    measure("route by MX", 0, || {
        runtime.block_on(route(configuration.routes(), &dns, &context, "someone@example.org"))
    });
}

fn main() {
    content();
    rules();
    tables();
    routes();
}
