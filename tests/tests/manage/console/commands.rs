//! The queue commands of `ppswctl` while the queue and the cluster change, and on much mail.

use std::{fs, thread};

use ppsw_tests::{
    applications::call,
    client::{
        scripted::{Script, Server},
        send_message,
    },
    cluster::PATIENCE,
    wait_for,
};
use serde_json::json;
use tokio::runtime::Runtime;

use super::office::Office;

#[test]
fn retry_succeeds_although_messages_leave_while_it_runs() {
    let office = Office::start(1);
    thread::scope(|scope| {
        let load = scope.spawn(|| office.submit(1, "ben", "example.org", 600));
        while !load.is_finished() {
            office.ctl("queue retry --all");
        }
    });
    let (code, said) = office.cluster.ctl(&["queue", "retry", "1vN3kq-000001-02"]);
    assert!(code == 1 && said.contains("not in the queue"), "{said}");
}

#[test]
fn long_listing_has_each_message_once_and_the_oldest_first() {
    let office = Office::start(1);
    office.ctl("suspend example.org --reason test");
    office.submit(1, "ben", "example.org", 5_060);
    let listing = office.cluster.ctl_json(&["queue", "list"]);
    let ids = Vec::from_iter(listing.as_array().unwrap().iter().map(|it| it["id"].as_str()));
    assert!(ids.len() == 5_060 && ids.is_sorted_by(|one, next| one < next), "{}", ids.len());
}

#[test]
fn all_members_of_a_long_list_are_redirected_and_share_one_copy() {
    let office = Office::start(1);
    let members = Vec::from_iter((0..250).map(|number| format!("m{number}@example.org")));
    office.ctl("suspend example.org --reason test");
    send(&office, &Vec::from_iter(members.iter().map(String::as_str)));
    office.ctl("queue hold --all");
    office.ctl("queue redirect --all --to mia@example.edu --reason test");
    office.ctl("queue release --all");
    wait_for("an empty queue", PATIENCE, || (office.queued() == 0).then_some(()));
    assert_eq!(office.cluster.maildir().messages().count(), 1);
}

#[test]
#[ignore = "needs curl"]
fn summaries_and_the_console_know_about_applications() {
    let office = Office::start(1);
    let add = "application add shop --senders ben@example.edu --webhook https://127.0.0.1:1/events";
    let added = office.cluster.ctl_json(&Vec::from_iter(add.split(' ')));
    office.ctl("application suppressions shop --add gone@example.org");
    let to = ["gone@example.org", "fail@example.org"];
    let letter = json!({"from": "ben@example.edu", "to": to, "subject": "s"});
    let key = added["key"].as_str().unwrap();
    assert_eq!(call(office.cluster.node(1).http, key, "POST /emails", "", &letter).unwrap().0, 200);

    let summary = wait_for("both events to be deferred", PATIENCE, || {
        let summary = office.cluster.ctl_json(&["queue", "summary", "--domain=*.webhook.invalid"]);
        (summary["domains"][0]["deferred"] == 2).then_some(summary)
    });
    assert_eq!([&summary["bounces"], &summary["deferred"]], [0, 2]);

    let olga = office.sign_in("olga");
    let page = wait_for("the bounce on the page", PATIENCE, || {
        let page = olga.get("/manage/console/applications?name=shop");
        (page.contains(": bounced") && !page.contains(": new")).then_some(page)
    });
    assert_eq!([": bounced", ": suppressed"].map(|it| page.matches(it).count()), [1, 1], "{page}");

    let [file, phrase] =
        ["backup", "phrase"].map(|it| office.cluster.dir().join(it).display().to_string());
    fs::write(&phrase, "a long passphrase\n").unwrap();
    let backup = office.cluster.ctl_json(&["backup", &file, "--passphrase-file", &phrase]);
    assert_eq!(backup["applications"], json!(["shop"]));
}

#[test]
fn domain_shows_the_slowdown_of_its_mail_server() {
    let runtime = Runtime::new().unwrap();
    let script = Script { greeting: "421 4.7.0 Too many connections", ..Script::default() };
    let provider = runtime.block_on(Server::start(script));
    let office = Office::start(1);
    let route = format!(
        "manualroute \"provider\" domains=\"*.hosted.example\" route=\"{}\" transport=\"provider\"",
        provider.address
    );
    office.edit("dnslookup \"internet\"", &format!("{route}\ndnslookup \"internet\""));
    office.edit("transports { ", "transports { smtp \"provider\"; ");
    office.cluster.apply_config();
    office.submit(1, "anna", "a.hosted.example", 20);
    let shown = |name: &[&str]| office.cluster.ctl(&[&["destination", "show"], name].concat()).1;
    wait_for("the slowdown", PATIENCE, || shown(&[]).contains("slowed:").then_some(()));

    for name in ["b.hosted.example", "kim@b.hosted.example"] {
        assert!(shown(&[name]).contains("slowed:"), "{name}: {}", shown(&[]));
    }
    assert!(shown(&["example.org"]).contains("remembers no trouble"));
}

#[test]
fn suspension_says_whose_deliveries_it_could_not_count() {
    let office = Office::start(3);
    office.ctl("drain 3");
    let suspend = |domain| office.cluster.ctl(&["suspend", domain, "--reason", "test"]);
    wait_for("a complete count", PATIENCE, || {
        (!suspend("a.example").1.contains("unknown")).then_some(())
    });
    office.cluster.stop_node(3);
    let (code, said) =
        wait_for("a rule", PATIENCE, || Some(suspend("b.example")).filter(|it| it.0 == 0));
    office.cluster.continue_node(3);
    assert!(said.contains("node 3 did not answer, so it is unknown"), "{code} {said}");
}

/// Sends a message from one of our machines.
fn send(office: &Office, recipients: &[&str]) {
    let content = b"From: root@example.edu\r\nSubject: Hello\r\n\r\nx\r\n";
    send_message(office.cluster.node(1).smart, "root@example.edu", recipients, content).unwrap();
}
