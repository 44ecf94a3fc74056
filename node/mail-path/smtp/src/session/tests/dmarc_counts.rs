//! The counts for our DMARC reports.

use ppsw_policy::dns::FixedDns;
use ppsw_soft_state::broadcast::Topic as _;
use ppsw_spool::queue::AcceptError;

use crate::session::testing::Bench;

#[tokio::test]
async fn checked_mail_counts_unless_it_will_come_again() {
    for (rule, error, reply, disposition) in [
        (r#"warn control="authentication-results""#, None, "250", Some("none")),
        (r#"deny dmarc="reject""#, None, "550", Some("reject")),
        (r#"defer dmarc="reject""#, None, "4", None),
        (r#"accept dmarc="reject""#, Some(AcceptError::NoMajority), "4", None),
    ] {
        let policy = format!(
            r#"dmarc_report_sender "reports@y.org"
            acl "local" {{ rcpt {{ accept; }}; data {{ {rule}; accept; }} }}"#
        );
        let dns = FixedDns::default().with_text("_dmarc.x.org", "v=DMARC1; p=reject");
        let bench = Bench::configured_with_dns(&policy, dns);
        *bench.spool.accept_error.lock().unwrap() = error;
        let mut client = bench.hello().await;
        client.begin().await;
        client.ask("From: a@x.org\r\n\r\n.", reply).await;
        let counted = bench.front.dmarc_results.take_update().dmarc_results;
        assert_eq!(counted.len(), usize::from(disposition.is_some()), "{rule}");
        if let Some(disposition) = disposition {
            let expected = format!(r#""disposition":"{disposition}""#);
            assert!(counted[0].count == 1 && counted[0].result.contains(&expected), "{counted:?}");
        }
    }
}
