//! Rate limits on one node of three, whose peers never answer.

use super::super::testing::Bench;

/// The share of each node is five.
const RATE: &str = r#"rate-over="12/1h""#;

fn node_of_three(rule: &str) -> Bench {
    let policy =
        format!(r#"personality "all" name="mx.y.org"; acl "all" {{ rcpt {{ {rule}; accept }} }}"#);
    let bench = Bench::configured(&policy);
    bench.front.eval_context.rates.share_among(&[1, 2, 3], 1);
    bench
}

#[tokio::test]
async fn node_borrows_before_the_first_recipient() {
    let bench = node_of_three(&format!(r#"defer {RATE}; defer {RATE} per="{{sender}}""#));
    let asked = || {
        let requests = bench.front.eval_context.rates.requests();
        Vec::from_iter(requests.iter().map(|(node, request)| (*node, request.shares.len())))
    };
    let mut client = bench.hello().await;
    assert_eq!(asked(), [(2, 1), (3, 1)], "the counter of the client");
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    assert_eq!(asked().len(), 2, "the counter of the sender");
}

/// Sends this many recipients, and checks the reply to one more. Takes the requests for other nodes
/// away meanwhile, as a broken network does.
async fn expect_after(rule: &str, accepted: usize, reply: &str) {
    let bench = node_of_three(rule);
    let session = async {
        let mut client = bench.hello().await;
        client.ask("MAIL FROM:<a@x.org>", "250").await;
        for _ in 0..accepted {
            client.ask("RCPT TO:<b@y.org>", "250").await;
        }
        client.ask("RCPT TO:<b@y.org>", reply).await;
    };
    let rates = &bench.front.eval_context.rates;
    let network = async {
        loop {
            rates.wanted().await;
            rates.requests();
        }
    };
    tokio::select! {
        () = session => {}
        () = network => {}
    }
}

#[tokio::test]
async fn rate_that_cannot_be_checked_defers() {
    for rule in [format!("deny {RATE}"), format!("discard {RATE}"), format!("drop {RATE}")] {
        expect_after(&rule, 5, "451 4.3.0 A rate limit cannot be checked").await;
    }
}

#[tokio::test]
async fn warn_rule_counts_for_its_own_node_if_the_rate_cannot_be_checked() {
    let rules = format!(r#"warn {RATE} {{ set "over" "yes" }}; deny var="over""#);
    expect_after(&rules, 12, "550").await;
}
