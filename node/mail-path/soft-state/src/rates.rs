//! Carries the requests by which nodes share rate limits ([`ppsw_policy::rate`]). Each node has a
//! share of every limit, and borrows from the others when its clients need more.
//!
//! A limit allows a number of events, such as messages, in a period. The nodes lend each other
//! tokens, each of which allows one event.

use std::{collections::BTreeMap, iter, sync::Arc, time::Duration};

use ppsw_base::NodeId;
use ppsw_interface::Cluster;
use ppsw_policy::rate::{Answer, CounterId, Rate, Rates, Share};
use ppsw_proto::control as pb;
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

/// The shortest pause between two requests to a node, so that one request can cover a thousand
/// clients. A client that begins a burst spends this time waiting for SMTP replies anyway.
const BATCH_PAUSE: Duration = Duration::from_millis(5);

/// How often unused tokens are given back while this node has no need to borrow any.
const GIVE_BACK_PERIOD: Duration = Duration::from_millis(500);

/// A node with this many unanswered requests is taken to hang, and gets no more.
const PENDING_REQUESTS_MAX: usize = 64;

/// Keeps borrowing the tokens that this node's SMTP sessions need. Never returns.
pub async fn share(rates: Arc<Rates>, cluster: Arc<dyn Cluster>) {
    let mut permits_by_node: BTreeMap<NodeId, Arc<Semaphore>> = BTreeMap::new();
    loop {
        let members = cluster.members().unwrap_or_default();
        let mut nodes = cluster.sharing();
        // A witness has no sessions that could use a share.
        nodes.retain(|node| !members.iter().any(|it| it.id == *node && it.is_witness));
        rates.share_among(&nodes, cluster.node());

        for (node, request) in rates.requests() {
            let permits = permits_by_node
                .entry(node)
                .or_insert_with(|| Arc::new(Semaphore::new(PENDING_REQUESTS_MAX)));
            let Ok(permit) = Arc::clone(permits).try_acquire_owned() else { continue };
            let rates = Arc::clone(&rates);
            let cluster = cluster.clone();
            tokio::spawn(async move {
                let shares = request.shares.iter().map(to_proto).collect();
                if let Some(reply) = cluster.borrow_shares(node, shares).await {
                    rates.borrow(node, &request, &answers_from_proto(&reply));
                }
                drop(permit);
            });
        }

        sleep(BATCH_PAUSE).await;
        // The next round begins when tokens are needed. A timeout begins it as well.
        let _ = timeout(GIVE_BACK_PERIOD, rates.wanted()).await;
    }
}

/// Answers the request of another node.
pub fn lend(rates: &Rates, shares: &[pb::RateShare]) -> pb::BorrowReply {
    // A request that cannot be read comes from a newer version, and gets an empty reply.
    let Some(shares) = shares.iter().map(from_proto).collect::<Option<Vec<Share>>>() else {
        return pb::BorrowReply::default();
    };
    let answers = rates.lend(&shares);
    let (lent, recent) = answers.iter().map(|answer| (answer.lent, answer.recent)).unzip();
    pb::BorrowReply { lent, recent }
}

fn answers_from_proto(reply: &pb::BorrowReply) -> Vec<Answer> {
    // An older node does not report its events, and may keep loans unused. So only the events of
    // newer nodes can show that a rate is exceeded.
    let recent = reply.recent.iter().copied().chain(iter::repeat(0.0));
    reply.lent.iter().zip(recent).map(|(lent, recent)| Answer { lent: *lent, recent }).collect()
}

fn to_proto(share: &Share) -> pb::RateShare {
    pb::RateShare {
        times: share.rate.times.get(),
        seconds: share.rate.time.as_secs(),
        key: share.id.to_vec().into(),
        back: share.back,
        wants: share.wants,
    }
}

fn from_proto(share: &pb::RateShare) -> Option<Share> {
    Some(Share {
        rate: Rate::new(share.times, Duration::from_secs(share.seconds))?,
        id: CounterId::try_from(&*share.key).ok()?,
        back: share.back,
        wants: share.wants,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_survive_the_wire() {
        let rate = Rate::new(60, Duration::from_secs(3600)).unwrap();
        let share = Share { rate, id: [7; 16], back: 3, wants: true };
        assert_eq!(from_proto(&to_proto(&share)), Some(share));
        assert_eq!(from_proto(&pb::RateShare::default()), None);
        let rates = Rates::default();
        let half = Answer { lent: 30, recent: 0.0 };
        assert_eq!(answers_from_proto(&lend(&rates, &[to_proto(&share)])), [half]);
        assert!(answers_from_proto(&lend(&rates, &[pb::RateShare::default()])).is_empty());
        let old = pb::BorrowReply { lent: vec![2], recent: Vec::new() };
        assert_eq!(answers_from_proto(&old), [Answer { lent: 2, recent: 0.0 }]);
    }
}
