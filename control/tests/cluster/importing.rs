//! Mail of another cluster is added through a node that does not lead its partition.

use futures::stream;
use ppsw_control::client::{Credentials, Operator};
use ppsw_proto::{control as pb, queue};
use prost::Message as _;

use crate::support::{Cluster, until};

const BODY: &[u8] = b"Subject: saved\r\n\r\nhello\r\n";
const FORMER: &str = "1m5kPN-000001-03";

fn record() -> queue::Record {
    let recipient = |address: &str| {
        Some(queue::Recipient { address: address.to_owned(), ..Default::default() })
    };
    let attempt = |address: &str, state: queue::RecipientState| queue::Attempt {
        recipient: recipient(address),
        state: state.into(),
        attempts: 4,
        last_error: "try later".to_owned(),
        reason: None,
        ..Default::default()
    };
    let served = attempt("served@example.org", queue::RecipientState::Delivered);
    let open = attempt("open@example.org", queue::RecipientState::Deferred);
    let envelope = queue::Envelope {
        sender: "spqr1@hermes.cam.ac.uk".to_owned(),
        recipients: vec![served.recipient.clone().unwrap(), open.recipient.clone().unwrap()],
        origin: Some(queue::Origin { authenticated: "spqr1".to_owned(), ..Default::default() }),
        received_ms: 1_790_000_000_000,
        ..Default::default()
    };
    queue::Record {
        envelope: Some(envelope),
        recipients: vec![served, open],
        tried: true,
        body_bytes: BODY.len() as u64,
        ..Default::default()
    }
}

async fn import(
    operator: &Operator,
    partition: u32,
    body: &'static [u8],
) -> Result<String, String> {
    let (cluster, id) = ("lost".to_owned(), FORMER.to_owned());
    let record = record().encode_to_vec().into();
    let head = Some(pb::ImportHead { partition, cluster, id, record });
    let first = pb::ImportPiece { head, ..Default::default() };
    let content = pb::ImportPiece { content: body.into(), ..Default::default() };
    let reply = operator.admin().import(stream::iter([first, content])).await;
    reply.map(|reply| reply.into_inner().id).map_err(|status| status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_of_another_cluster_is_imported_once() {
    let cluster = Cluster::start(3).await;
    let credentials = Credentials::load(&cluster.dir.path().join("admin")).unwrap();
    let address = cluster.addresses[2].to_string();
    let operator = Operator::connect(&address, &credentials).await.unwrap();
    let find = async |id: &str| {
        let former = pb::FormerMessage { id: id.to_owned(), ..Default::default() };
        let request = pb::FindImportedRequest {
            cluster: "lost".into(),
            messages: vec![former],
            diverged: false,
        };
        let found = operator.admin().find_imported(request).await.ok()?.into_inner();
        found.silent.is_empty().then_some(found)
    };
    // The nodes report their versions, and leaders get their leases, soon after the start.
    let found = until("all partitions to answer", async || find(FORMER).await).await;
    assert_eq!((found.ids.len(), found.into), (0, 1), "node 3 does not lead partition 1");

    let cut = import(&operator, found.into, &BODY[1..]).await.unwrap_err();
    assert!(cut.contains("expected 25 bytes") && cut.contains("found 24"), "{cut}");
    let id = import(&operator, found.into, BODY).await.unwrap();
    assert!(!id.is_empty() && id != FORMER);
    assert_eq!(import(&operator, found.into, BODY).await.unwrap(), "", "it is there already");
    assert_eq!(find(FORMER).await.unwrap().ids, [FORMER]);

    let queued = cluster.listed(pb::QueueFilter::default()).await;
    assert_eq!((queued.len(), queued[0].id.as_str(), queued[0].partition), (1, id.as_str(), 1));
    let item = &queued[0];
    let open: Vec<_> = item.recipients.iter().filter(|to| to.state == "deferred").collect();
    assert_eq!((item.received_ms, open.len()), (1_790_000_000_000, 1));
    assert_eq!((open[0].attempts, open[0].last_error.as_str()), (4, "try later"));

    // The next leader knows it, too.
    cluster.nodes[0].plane.shutdown().await;
    let found = until("another leader of partition 1", async || find(FORMER).await).await;
    assert_eq!(found.ids, [FORMER]);
    cluster.stop().await;
}
