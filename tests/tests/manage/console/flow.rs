//! Compares the verdict with what happens to real mail. `ppsw-chaos real --verdicts` does the same for the faults of machines.

use std::{thread::sleep, time::Duration};

use ppsw_tests::{
    client::Client,
    cluster::{PATIENCE, http_get},
    wait_for,
};

use super::office::Office;

const FRIEND: &str = "friend@example.org";
const FLOWING: &str = "Mail is flowing.";

#[test]
fn verdict_follows_filters_rules_logins_and_stores() {
    let mut office = Office::start(1);
    office.says(FLOWING, "");
    let good = office.policy();
    let push = |policy: String| {
        office.write("policy.kdl", &policy);
        office.cluster.apply_config();
    };

    let scanning = good.replace("/- require passes=\"virus spam\"", "require passes=\"virus\"");
    push(format!("{scanning}filters {{ clamd \"virus\" server=\"/nonexistent\"; }}\n"));
    assert!(!office.receive(1, FRIEND, "anna"));
    office.says(
        "No mail from the Internet is accepted since",
        "clamd \"virus\" does not answer on any node.",
    );
    let entry = http_get(office.cluster.node(1).http, "/runbook/ppswfilterskipped").unwrap().1;
    assert!(entry.contains("Repair the scanner") && !entry.contains("###"), "{entry}");

    push(good.replace("deny dmarc=\"reject\"", "defer senders=\"*@example.org\""));
    office.says(FLOWING, "");
    assert!((0..3).all(|_| !office.receive(1, FRIEND, "anna")));
    office.says("No mail from the Internet is accepted since", "of the policy.");

    push(format!("{good}dovecot_auth \"/nonexistent\"\n"));
    assert!(office.receive(1, FRIEND, "anna"));
    office.says(FLOWING, "");

    wait_for("an empty queue", PATIENCE, || (office.queued() == 0).then_some(()));
    office.0.cluster.kill_sink();
    assert!(office.receive(1, FRIEND, "anna"));
    office.says("No mail has been delivered to 127.", "connections fail.");
    assert_eq!(office.cluster.ctl_json(&["queue", "groups", "--cause", "4.4.1"])["messages"], 1);
    office.0.cluster.restart_sink();
    office.ctl("queue retry --all");
    office.says(FLOWING, "");

    for _ in 0..3 {
        let mut client = Client::connect_tls(office.cluster.node(1).submissions).unwrap();
        client.ehlo().unwrap();
        assert!(client.auth_plain("carl", "secret").is_err());
    }
    office.says("Users have been unable to log in", "Dovecot does not answer on any node.");
    office.write("policy.kdl", &good);
    office.cluster.apply_config();
    office.says(FLOWING, "");
}

#[test]
fn strangers_raise_no_alarm_but_lost_nodes_do() {
    let mut office = Office::start(3);
    office.says(FLOWING, "");
    office.0.cluster.kill_sink();
    office.submit(3, "anna", "example.org", 120);
    for number in 0..20 {
        assert!(!office.receive(3, FRIEND, &format!("nobody{number}")));
        assert!(!office.receive(1, &format!("x@d{number}.invalid"), "anna"));
    }
    // Failures count after ten seconds.
    sleep(Duration::from_secs(12));
    office.says(FLOWING, "");

    office.0.cluster.kill(3);
    office.says("Mail is flowing, but ", "One more failure would stop it.");
    office.submit(1, "ben", "example.org", 1);
    office.0.cluster.kill(2);
    office.says("No mail is accepted since", "(node 3).");
    wait_for("the metric", PATIENCE, || {
        (office.cluster.figure(1, "ppsw_mail_flow_level", "") == Some(2.0)).then_some(())
    });

    // The traffic of the lost nodes outlasts a restart of the last one.
    office.0.cluster.terminate(1);
    office.0.cluster.restart(1);
    wait_for("the traffic of node 3", PATIENCE, || {
        let (_, text) = office.cluster.ctl(&["traffic", "--period", "month"]);
        (text.contains(" 120  anna") && text.contains(" 20  550 5.1.1 at rcpt")).then_some(())
    });
}
