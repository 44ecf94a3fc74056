//! Simulated surroundings for tests of the example policy: the DNS, other hosts and the load of the
//! node.

use std::{net::IpAddr, sync::Arc};

use async_trait::async_trait;

use crate::{
    Answer, CalloutRequest, Callouts, EvaluationContext, LoadMetrics, clients::Clients,
    dns::FixedDns, rate::Rates,
};

/// The replies of other hosts to callouts. They accept addresses that are not in this file.
const ANSWERS: &str = include_str!("answers.txt");

/// Creates an evaluation context for a node with this queue length.
#[must_use]
pub fn eval_context(queue_length: u64) -> EvaluationContext {
    EvaluationContext {
        dns: Arc::new(dns()),
        facts: Arc::new(BusyNode { queue_length }),
        callouts: Arc::new(FixedCallouts),
        rates: Rates::default().into(),
        clients: Clients::default(),
    }
}

/// Answers callouts from [`ANSWERS`].
struct FixedCallouts;

#[async_trait]
impl Callouts for FixedCallouts {
    async fn ask(&self, question: CalloutRequest<'_>) -> Answer {
        let mut answers = ANSWERS.lines().filter_map(|line| line.split_once(' '));
        let Some((_, text)) = answers.find(|(address, _)| *address == question.address) else {
            return Answer::Yes;
        };
        let text = text.trim_start();
        if text.starts_with('5') {
            return Answer::No(format!("Callout verification failed:\n{text}"));
        }
        Answer::Later(format!("Could not complete the callout for <{}>: {text}", question.address))
    }
}

/// A node with a high load average.
struct BusyNode {
    queue_length: u64,
}

impl LoadMetrics for BusyNode {
    fn queue_length(&self) -> u64 {
        self.queue_length
    }

    fn load(&self) -> Option<u32> {
        // The load average is given in hundredths.
        Some(750)
    }
}

/// The records that the name server of a `dev` cluster would return, as far as the tests need them.
#[must_use]
pub fn dns() -> FixedDns {
    FixedDns::default()
        .with_mx("example.org", 10, "sink.example.org")
        .with_address("sink.example.org", IpAddr::from([127, 10, 0, 1]))
        .empty("nomx.example.org")
        .broken("broken.example.org")
        .with_mx("null.example.org", 0, "")
        .with_mx("bogus.example.org", 10, "bogon.example.org")
        .with_address("bogon.example.org", IpAddr::from([10, 1, 1, 1]))
        .with_address("direct.example.org", IpAddr::from([127, 10, 0, 1]))
        .with_mx("chem.cam.ac.uk", 5, "sink.example.org")
        .with_mx("chem.cam.ac.uk", 10, "mx.cam.ac.uk")
        .with_mx("chem.cam.ac.uk", 20, "late.example.org")
        .with_address("late.example.org", IpAddr::from([127, 10, 0, 1]))
        .with_mx("ours.cam.ac.uk", 10, "mx.cam.ac.uk")
        .with_address("mx.cam.ac.uk", IpAddr::from([127, 10, 1, 1]))
        .with_address("host.cam.ac.uk", IpAddr::from([127, 10, 0, 1]))
        .with_host("client.host.example", IpAddr::from([127, 200, 0, 1]))
        .with_host("relay.host.example", IpAddr::from([127, 0, 0, 1]))
        .with_address("66.66.200.127.bl.example", IpAddr::from([127, 0, 0, 2]))
        .with_text("66.66.200.127.bl.example", "https://bl.example/66")
        .with_address("spam.example.org.bl.example", IpAddr::from([127, 0, 0, 2]))
        .with_mx("spam.example.org", 10, "sink.example.org")
        .with_address("www.example.com", IpAddr::from([127, 10, 0, 1]))
        .with_address("a.noreply.example.net", IpAddr::from([127, 10, 0, 1]))
}
