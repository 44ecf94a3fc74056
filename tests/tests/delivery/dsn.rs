//! A client requests a notification of success (RFC 3461) and gets it.

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    report, wait_for,
};

#[test]
#[ignore = "needs Python"]
fn success_is_reported_if_requested() {
    let cluster = Cluster::start();
    let mut client = Client::connect(cluster.node(2).smart).unwrap();
    client.ehlo().unwrap();
    for (line, code) in [
        ("MAIL FROM:<asks@example.org> RET=HDRS ENVID=QQ+2B314159", 250),
        ("RCPT TO:<spqr1@hermes.cam.ac.uk> NOTIFY=SUCCESS ORCPT=rfc822;joe+2Btag@example.org", 250),
        ("RCPT TO:<somebody@example.org> NOTIFY=SUCCESS", 250),
        ("RCPT TO:<spqr2@hermes.cam.ac.uk> NOTIFY=NEVER", 250),
        ("RCPT TO:<spqr3@hermes.cam.ac.uk>", 250),
        ("DATA", 354),
        ("Subject: report\r\n\r\nsecret body\r\n.", 250),
    ] {
        let reply = client.command(line).unwrap();
        assert_eq!(reply.code, code, "{line}: {reply:?}");
    }
    client.quit();

    // The message store is the final destination. The other server is only a relay that sends no
    // notifications.
    let mut maildir = cluster.maildir();
    for expected in [
        &[
            "Original-Recipient: rfc822; joe+tag@example.org",
            "Final-Recipient: rfc822; spqr1@hermes.cam.ac.uk",
            "Action: delivered",
        ][..],
        &["Final-Recipient: rfc822; somebody@example.org", "Action: relayed"],
    ] {
        let text = wait_for(expected[0], PATIENCE, || {
            let filed = maildir.messages().filter(|filed| filed.recipients == ["asks@example.org"]);
            let mut texts = filed.map(|filed| String::from_utf8(filed.content.clone()).unwrap());
            texts.find(|text| text.contains(expected[0]))
        });
        let all = ["multipart/report", "Original-Envelope-Id: QQ+314159", "Status: 2."];
        for expected in all.iter().chain(expected) {
            assert!(text.contains(expected), "{expected} is missing:\n{text}");
        }
        let read = report::read(text.as_bytes());
        assert_eq!((read.recipients.len(), read.original.as_str()), (1, "text/rfc822-headers"));
        for unexpected in ["spqr2", "spqr3", "secret body"] {
            assert!(!text.contains(unexpected), "{unexpected} is in it:\n{text}");
        }
    }
}
