//! Tests that mail follows pushed tables in the formats of Postfix.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{self, SENDER, change_policy},
    wait_for,
};

const ROUTERS: &str = r#"
recipient_delimiter "+"
routers {
    bcc "archive" senders="sender@example.org" to="archive@a.example, gone@a.example" envelope=#true
    dnslookup "short" domains="example" widen="org" transport="smtp"
    aliases "virtual" tables="virtual patterns/virtual"
    nexthop "tabled" domains="a.example" transport="smtp" tables="transport" relayhost="example.org"
"#;

const TABLES: [(&str, &str); 3] = [
    ("tables/virtual", "team@example.org anna@a.example,\n  null@a.example\n"),
    ("patterns/virtual", "/^bug-(\\d+)@/ help+$1@a.example\n"),
    ("tables/transport", "null@a.example discard:\ngone@a.example error:Gone\n"),
];

#[test]
fn aliases_copies_and_routes_come_from_tables() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let config = cluster.dir().join("config");
    fs::create_dir(config.join("patterns")).unwrap();
    TABLES.iter().for_each(|(path, text)| fs::write(config.join(path), text).unwrap());
    change_policy(&cluster, &[("\nrouters {\n", ROUTERS)]);

    let message =
        format!("From: {SENDER}\r\nCc: Bo <bo@example>\r\nSubject: tables\r\n\r\nA line.\r\n");
    let recipients = ["team+x@example.org", "bug-7@example.org", "bo@example"];
    send_message(cluster.node(1).smart, SENDER, &recipients, message.as_bytes()).unwrap();
    // A bounce would be queued together with the outcome.
    wait_for("the queue to empty", PATIENCE, || hops::queue(&cluster).is_empty().then_some(()));

    let mut maildir = cluster.maildir();
    let mut arrived: Vec<&String> =
        maildir.messages().flat_map(|filed| &filed.recipients).collect();
    arrived.sort();
    assert_eq!(
        arrived,
        ["anna+x@a.example", "archive@a.example", "bo@example.org", "help+7@a.example"]
    );
    for filed in maildir.messages() {
        let text = String::from_utf8_lossy(&filed.content).into_owned();
        assert!(text.contains("Cc: Bo <bo@example.org>"), "{text}");
        let envelope = "X-Envelope-To: <team+x@example.org>, <bug-7@example.org>, <bo@example>";
        assert_eq!(text.contains(envelope), filed.recipients == ["archive@a.example"], "{text}");
    }
    wait_for("the log to name the addresses that got nothing", PATIENCE, || {
        let log = hops::mainlog(&cluster);
        let has = |parts: [&str; 2]| log.lines().any(|line| parts.iter().all(|p| line.contains(p)));
        (has(["null+x@a.example", "T=discard"]) && has(["** gone@a.example", "Gone"])).then_some(())
    });
}
