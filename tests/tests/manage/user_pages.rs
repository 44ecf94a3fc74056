//! Users and the help desk use their pages on node 1 in a real browser, and mail follows on the other nodes.

use std::time::Instant;

use ppsw_tests::{
    client::{Client, Reply},
    cluster::Cluster,
    filters::{Filter, OWN_SPAM},
    sink::field,
    wait_for,
};

use crate::visitor::{PATIENCE, Visitor, arrived, led_to};

const USER: &str = "spqr1@hermes.cam.ac.uk";
const OTHER: &str = "spqr2@hermes.cam.ac.uk";

fn sign_in(cluster: &Cluster, visitor: &Visitor, user: &str, path: &str) {
    visitor.opens(cluster, path);
    visitor.signs_in(user, cluster.password(user));
}

/// Sends a message from the Internet to node 2.
fn receive(cluster: &Cluster, sender: &str, to: &[&str], subject: &str, body: &str) -> Reply {
    let mut client = Client::connect(cluster.node(2).mx).unwrap();
    client.ehlo().unwrap();
    let content = format!("From: {sender}\r\nSubject: {subject}\r\n\r\n{body}\r\n");
    client.send(sender, to, content.as_bytes()).unwrap()
}

fn log_in(cluster: &Cluster, node: u64, user: &str, password: &str) -> Option<Client> {
    let mut client = Client::connect_tls(cluster.node(node).submissions).unwrap();
    client.ehlo().unwrap();
    client.auth_plain(user, password).is_ok().then_some(client)
}

#[test]
#[ignore = "needs Chromium and SpamAssassin"]
fn user_chooses_forwarding_and_spam_thresholds() {
    let spamd = Filter::spamd();
    let cluster = Cluster::start_with(&["--spamd", &spamd.address]);
    let policy = cluster.dir().join("config/policy.kdl");
    let text = std::fs::read_to_string(&policy).unwrap();
    std::fs::write(&policy, format!("{text}\nhold_expiry \"30d\"\n")).unwrap();
    cluster.apply_config();
    let user = Visitor::start();
    sign_in(&cluster, &user, "spqr1", "/manage/me");

    user.types("address", "me@example.org");
    user.presses("Save forwarding");
    user.sees("We have sent a link");
    assert_eq!(led_to(&cluster, 2, "spqr1@cam.ac.uk", "unconfirmed"), USER);
    user.confirms_forwarding(&cluster, "me@example.org");
    assert_eq!(led_to(&cluster, 2, "spqr1@cam.ac.uk", "confirmed"), "me@example.org");
    assert_eq!(arrived(&cluster, "The forwarding of your mail has changed").recipients, [USER]);
    user.shows("me");
    user.presses("Stop forwarding");
    user.sees("Mail is not forwarded");
    assert_eq!(led_to(&cluster, 3, USER, "stopped"), USER);

    assert_eq!(receive(&cluster, "a@example.org", &[USER], "Tolerated", OWN_SPAM).code, 250);
    user.types("reject", "8");
    user.types("accept", "friend@example.org");
    user.presses("Save spam settings");
    user.sees("Your spam settings apply");
    assert_eq!(receive(&cluster, "a@example.org", &[USER], "Refused", OWN_SPAM).code, 550);
    assert_eq!(receive(&cluster, "a@example.org", &[OTHER], "Not refused", OWN_SPAM).code, 250);
    assert_eq!(receive(&cluster, "friend@example.org", &[USER], "Wanted", OWN_SPAM).code, 250);
    assert_eq!(field(&arrived(&cluster, "Wanted").content, "X-Spam"), None);

    // Two users with the same choices share a held message, and one releases it.
    let other = Visitor::start();
    sign_in(&cluster, &other, "spqr2", "/manage/me");
    for visitor in [&user, &other] {
        visitor.browser.open(&format!("http://{}/manage/me", cluster.node(1).http));
        visitor.types("hold", "8");
        visitor.types("reject", "");
        visitor.types("accept", "");
        visitor.presses("Save spam settings");
        visitor.sees("Your spam settings apply");
    }
    assert_eq!(receive(&cluster, "a@example.org", &[USER, OTHER], "Offer", OWN_SPAM).code, 250);
    user.presses("My mail");
    user.sees("Mail of the last seven days");
    user.reloads_until("Subject: Offer");
    user.sees("does not accept mail that looks like spam");
    user.vanishes("spqr2");
    user.shows("my-mail");
    user.presses("Release");
    let released = arrived(&cluster, "Offer");
    assert_eq!(
        (field(&released.content, "X-Spam"), released.recipients),
        (None, vec![USER.to_owned()])
    );
    user.sees("on its way to you");
    user.presses("My mail");
    user.sees("Mail of the last seven days");
    user.reloads_until("Released");
    other.presses("My mail");
    other.sees("Held as spam");
    user.presses("My lists");
    user.sees("Lists that you are a member of");
    user.shows("my-lists");
}

#[test]
#[ignore = "needs Chromium and curl"]
fn printer_sends_until_its_password_is_revoked() {
    let (cluster, user) = (Cluster::start(), Visitor::start());
    sign_in(&cluster, &user, "spqr1", "/manage/me/passwords");
    user.types("name", "Printer in room 12");
    user.presses("Create");
    user.sees("Copy your new password now");
    user.shows("passwords");
    let secret = user.browser.eval("return document.getElementById('secret').innerText");
    let secret = secret.as_str().unwrap();

    assert!(log_in(&cluster, 2, "spqr2", secret).is_none());
    let mut printer = log_in(&cluster, 2, "spqr1", secret).unwrap();
    let mut scan = |from: &str| {
        let content = format!("From: {from}\r\nSubject: Scan\r\n\r\nx\r\n");
        printer.send(USER, &["b@example.org"], content.as_bytes()).map_or(0, |reply| reply.code)
    };
    assert_eq!((scan(USER), scan(OTHER)), (250, 550));
    user.presses("Application passwords");
    user.vanishes(secret);
    wait_for("the time of the last use", PATIENCE, || {
        user.reloads_until("Last used");
        (!user.browser.eval("return document.body.innerText").as_str()?.contains("Never"))
            .then_some(())
    });
    let form = format!("user=spqr1&password={secret}");
    let url = format!("http://{}/manage/sign-in", cluster.node(3).http);
    let curl = ["-s", "-o", "/dev/null", "-w", "%{http_code}", "-d", &form, &url];
    assert_eq!(std::process::Command::new("curl").args(curl).output().unwrap().stdout, b"403");

    user.presses("Revoke");
    let pressed = Instant::now();
    user.sees("has been revoked");
    println!("revoked on all nodes after {:?}", pressed.elapsed());
    assert_ne!(scan(USER), 250, "the open session still works");
    assert!(log_in(&cluster, 3, "spqr1", secret).is_none());
    assert!(log_in(&cluster, 3, "spqr1", cluster.password("spqr1")).is_some());
}

#[test]
#[ignore = "needs Chromium and curl"]
fn help_desk_finds_mail_locks_a_user_and_creates_a_list() {
    let (cluster, desk) = (Cluster::start(), Visitor::start());
    receive(&cluster, "a@example.org", &[USER, OTHER], "Private", "private").want(250).unwrap();
    assert_eq!(receive(&cluster, "a@example.org", &["spqr1x@cam.ac.uk"], "x", "x").code, 550);
    arrived(&cluster, "Private");
    sign_in(&cluster, &desk, "spqr9", "/manage/helpdesk");
    let mut client = Client::connect(cluster.node(3).mx).unwrap();
    client.ehlo().unwrap();
    let looping =
        format!("Message-ID: <2@example.org>\r\n{}\r\nx\r\n", "Received: by x\r\n".repeat(200));
    let reply = client.send("b@example.org", &["spqr4+x@hermes.cam.ac.uk"], looping.as_bytes());
    assert!(reply.unwrap().code >= 500);
    for query in ["message_id=2@example.org", "recipient=spqr4@cam.ac.uk"] {
        desk.browser.open(&format!("http://{}/manage/helpdesk?{query}", cluster.node(1).http));
        desk.reloads_until("spqr4+x@");
    }
    desk.types("recipient", "");
    desk.types("sender", "a@example.org");
    desk.presses("Search");
    desk.vanishes("spqr4+x@");
    desk.reloads_until("Rejected");
    desk.reloads_until("Delivered");
    desk.shows("help-desk");
    desk.browser.eval("setTimeout(() => document.querySelector('td.when a').click())");
    desk.sees("Its path");
    desk.vanishes("Private");
    desk.shows("help-desk-message");

    desk.presses("Users");
    desk.sees("Look up a user");
    desk.types("user", OTHER);
    desk.presses("Look up");
    desk.sees("Reason for a lock");
    desk.types("reason", "ticket 4711");
    desk.presses("Lock");
    desk.sees("Locked by spqr9");
    desk.shows("help-desk-user");
    let can_log_in = || log_in(&cluster, 2, "spqr2", cluster.password("spqr2")).is_some();
    wait_for("the lock", PATIENCE, || (!can_log_in()).then_some(()));
    desk.presses("Unlock");
    desk.sees("Reason for a lock");
    wait_for("the end of the lock", PATIENCE, || can_log_in().then_some(()));

    desk.presses("New list or domain");
    desk.sees("New mailing list");
    desk.types("list", "chess");
    desk.types("list_manager", "spqr3");
    desk.presses("Create list");
    desk.sees("The list has been created");
    desk.shows("help-desk-create");
    let post = receive(&cluster, "a@example.org", &["chess@lists.cam.ac.uk"], "Hello", "x");
    assert_eq!(post.code, 250);
    let manager = Visitor::start();
    sign_in(&cluster, &manager, "spqr3", "/manage/lists/chess/held");
    manager.reloads_until("Hello");

    let log = std::fs::read_to_string(cluster.node_dir(1).join("log/events.jsonl")).unwrap();
    for action in ["searched all mail", "looked at the message", "lock the user", "create the list"]
    {
        let is_it = |line: &str| line.contains(action) && line.contains("\"by\":\"spqr9\"");
        assert!(log.lines().any(is_it), "{action} is not logged");
    }
}
