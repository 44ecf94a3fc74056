//! The mail of applications: submission by HTTP, idempotency keys, events and suppressions.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use aws_lc_rs::hmac;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_tests::{
    applications::{Webhook, call},
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    sink::{Filed, field},
    wait_for,
};
use serde_json::{Value, json};

const SHOP: &str = "spqr1@hermes.cam.ac.uk";
const BOUNCES: &str = "bounces.cam.ac.uk";

/// A cluster with the application `shop`.
struct Site {
    cluster: Cluster,
    webhook: Webhook,
    key: String,
    secret: String,
}

impl Site {
    fn start(nodes: &str) -> Self {
        let cluster = Cluster::start_with(&["--nodes", nodes]);
        let edit = |file: &str, change: &dyn Fn(String) -> String| {
            let path = cluster.dir().join("config").join(file);
            fs::write(&path, change(fs::read_to_string(&path).unwrap())).unwrap();
        };
        let router = format!(
            "applications_domain \"{BOUNCES}\"\nrouters {{\napplications \"applications\" domains=\"{BOUNCES}\""
        );
        edit("policy.kdl", &|text| text.replacen("\nrouters {", &format!("\n{router}"), 1));
        let rule = "require control=\"submission\"";
        edit("policy.kdl", &|text| {
            text.replace(rule, &format!("deny local-parts=\"refused\"\n{rule}"))
        });
        edit("tables/domainlist", &|text| format!("{text}{BOUNCES}\n"));
        cluster.apply_config();

        let webhook = Webhook::start();
        let ca_file = webhook.ca_file().display().to_string();
        let added = cluster.ctl_json(&[
            "application",
            "add",
            "shop",
            "--senders",
            SHOP,
            "--webhook",
            &webhook.url,
            "--webhook-ca-file",
            &ca_file,
        ]);
        let [key, secret] =
            ["key", "signing_secret"].map(|it| added[it].as_str().unwrap().to_owned());
        Self { cluster, webhook, key, secret }
    }

    fn call(&self, node: u64, request: &str, key: &str, body: &Value) -> (u16, Value) {
        call(self.cluster.node(node).http, &self.key, request, key, body).unwrap()
    }

    /// Repeats a request until it is not refused temporarily, and returns its id.
    fn send(&self, node: u64, key: &str, letter: &Value) -> Value {
        let (status, mut answer) = wait_for("an answer", PATIENCE, || {
            Some(self.call(node, "POST /emails", key, letter)).filter(|(status, _)| *status != 503)
        });
        assert_eq!(status, 200, "{answer}");
        answer["id"].take()
    }

    fn refusal(&self, request: &str, key: &str, body: &Value) -> String {
        let (status, answer) = self.call(1, request, key, body);
        format!("{status} {}", answer["name"].as_str().unwrap_or_default())
    }

    fn copies(&self, to: &str) -> Vec<Filed> {
        let mut maildir = self.cluster.maildir();
        maildir.messages().filter(|it| it.recipients.iter().any(|it| it == to)).cloned().collect()
    }

    fn copy(&self, to: &str) -> Filed {
        wait_for(&format!("mail to {to}"), PATIENCE, || self.copies(to).pop())
    }

    fn suppressed(&self) -> Vec<String> {
        let all = self.cluster.ctl_json(&["application", "suppressions", "shop"]);
        let line = |it: &Value| format!("{} {}", it["address"], it["origin"]).replace('"', "");
        all.as_array().unwrap().iter().map(line).collect()
    }

    /// Counts the queued messages for these recipients. While some partition cannot tell, there are many.
    fn queued(&self, recipient: &str) -> u64 {
        let output =
            self.cluster.run_ctl(&["--json", "queue", "summary", "--recipient", recipient]);
        let summary = serde_json::from_slice::<Value>(&output.stdout)
            .ok()
            .filter(|_| output.status.success());
        summary.map_or(u64::MAX, |summary| summary["messages"].as_u64().unwrap())
    }

    fn wait_until_idle(&self) {
        wait_for("an empty queue", PATIENCE, || {
            self.cluster.ctl(&["queue", "retry", "--all"]);
            (self.queued("*") == 0).then_some(())
        });
    }
}

fn letter(to: impl Into<Value>) -> Value {
    json!({"from": format!("Shop <{SHOP}>"), "to": to.into(), "subject": "Your order", "text": "Hello"})
}

fn report(kind: &str, fields: &str, header: &str) -> String {
    format!(
        "From: MAILER-DAEMON@example.org\nContent-Type: multipart/report; report-type={kind}; boundary=b\n\n\
         --b\nContent-Type: message/{kind}\n\n{fields}\n\n--b\nContent-Type: text/rfc822-headers\n\n{header}\n--b--\n"
    )
    .replace('\n', "\r\n")
}

#[test]
fn application_hears_of_each_recipient_and_stops_writing_to_dead_ones() {
    let site = Site::start("1");
    let [good, gone, full] = ["good@example.org", "fail@example.org", "quota@example.org"];
    let mut order = letter([good, gone, full]);
    order["tags"] = json!([{"name": "order", "value": "17"}]);
    let id = site.send(1, "", &order);

    let delivered = site.webhook.event("email.delivered", good);
    let copy = site.copy(good);
    assert_eq!((&delivered["email_id"], &delivered["tags"]), (&id, &json!({"order": "17"})));
    assert_eq!(delivered["message_id"], field(&copy.content, "Message-ID").unwrap());
    assert_eq!(site.webhook.event("email.bounced", gone)["bounce"]["type"], "Permanent");
    site.webhook.event("email.delivery_delayed", full);

    let call = site.webhook.calls("email.delivered", good).remove(0);
    let secret = BASE64_STANDARD.decode(site.secret.strip_prefix("whsec_").unwrap()).unwrap();
    let signed =
        format!("{}.{}.{}", call.fields["webhook-id"], call.fields["webhook-timestamp"], call.body);
    let signature = BASE64_STANDARD
        .decode(call.fields["webhook-signature"].strip_prefix("v1,").unwrap())
        .unwrap();
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &secret), signed.as_bytes(), &signature)
        .unwrap();

    // The operator's bounce is reported too, but says nothing about the mailbox.
    site.cluster.ctl_json(&["queue", "retry", "--all"]);
    site.cluster.ctl_json(&["queue", "bounce", id.as_str().unwrap(), "--reason", "too late"]);
    assert_eq!(site.webhook.event("email.bounced", full)["bounce"]["type"], "Transient");
    site.wait_until_idle();
    assert_eq!(site.webhook.calls("email.delivery_delayed", full).len(), 1);
    assert_eq!(site.suppressed(), ["fail@example.org bounce"]);
    assert!(site.copies(SHOP).is_empty(), "an application with a webhook gets no bounces");

    let again = site.send(1, "", &letter("FAIL@example.org"));
    assert_eq!(site.webhook.event("email.suppressed", "FAIL@example.org")["email_id"], again);
    assert_eq!(
        site.call(1, "DELETE /suppressions/fail%40example.org", "", &json!({})).1["deleted"],
        true
    );
    assert_eq!(site.suppressed(), [""; 0]);

    // A late bounce is matched by its return path, and a complaint by its field.
    let mx = site.cluster.node(1).mx;
    let bounce = report(
        "delivery-status",
        "\nFinal-Recipient: rfc822; Good@store.example.org\nAction: failed\nStatus: 5.1.1",
        "",
    );
    let forged = copy.sender.replacen("-0-", "-1-", 1);
    assert!(send_message(mx, "", &[&forged], bounce.as_bytes()).is_err());
    send_message(mx, "", &[&copy.sender], bounce.as_bytes()).unwrap();
    assert_eq!(site.webhook.event("email.bounced", good)["email_id"], id);

    // The failure of another mailbox says nothing about the other members of an alias.
    let team = "team@example.org";
    site.send(1, "", &letter(team));
    let of_member = bounce.replace("Good@", "member@");
    send_message(mx, "", &[&site.copy(team).sender], of_member.as_bytes()).unwrap();
    site.webhook.event("email.bounced", team);

    let annoyed = "annoyed@example.org";
    site.send(1, "", &letter(annoyed));
    let token = field(&site.copy(annoyed).content, "CFBL-Feedback-ID").unwrap();
    let complaints = format!("complaints@{BOUNCES}");
    for token in ["unknown", &token] {
        let complaint = report(
            "feedback-report",
            "Feedback-Type: abuse",
            &format!("CFBL-Feedback-ID: {token}"),
        );
        send_message(mx, "", &[&complaints], complaint.as_bytes()).unwrap();
    }
    site.webhook.event("email.complained", annoyed);
    site.wait_until_idle();
    assert_eq!(site.suppressed(), ["annoyed@example.org complaint", "good@example.org bounce"]);
    let mut maildir = site.cluster.maildir();
    let is_unmatched = |it: &&Filed| ppsw_tests::find(&it.content, "ID: unknown").is_some();
    assert_eq!(maildir.messages().filter(is_unmatched).count(), 1, "the postmaster gets it");
}

#[test]
fn bounce_comes_by_mail_once_the_webhook_is_gone() {
    let site = Site::start("1");
    let id = site.send(1, "", &letter("defer@example.org"));
    site.webhook.event("email.delivery_delayed", "defer@example.org");
    site.cluster.ctl_json(&["application", "set", "shop", "--no-webhook"]);
    site.cluster.ctl_json(&["queue", "bounce", id.as_str().unwrap(), "--reason", "too late"]);
    let mut maildir = site.cluster.maildir();
    wait_for("the bounce", PATIENCE, || {
        maildir.messages().any(|it| it.sender.is_empty()).then_some(())
    });
}

#[test]
fn refused_request_stores_nothing() {
    let mut site = Site::start("1");
    let to = "nobody-gets-it@example.org";
    let mut foreign = letter(to);
    foreign["from"] = json!("spqr2@hermes.cam.ac.uk");
    assert_eq!(site.refusal("POST /emails", "", &foreign), "403 validation_error");
    let batch = json!([letter(to), letter("refused@example.org")]);
    assert_eq!(site.refusal("POST /emails/batch", "key", &batch), "422 validation_error");
    assert_eq!(
        site.refusal("POST /emails/batch", "", &json!(vec![letter(to); 101])),
        "422 validation_error"
    );
    assert_eq!(site.refusal("GET /emails", "", &json!({})), "404 not_found");

    // The refusal has used neither the key nor the rate, and a repetition passes an exhausted rate.
    site.cluster.ctl_json(&["application", "set", "shop", "--recipients-per-hour", "1"]);
    let id = site.send(1, "key", &letter("one@example.org"));
    assert_eq!(site.refusal("POST /emails", "", &letter(to)), "429 rate_limit_exceeded");
    assert_eq!(site.send(1, "key", &letter("one@example.org")), id);
    assert_eq!(site.refusal("POST /emails", "key", &letter(to)), "409 invalid_idempotent_request");

    let rotated = site.cluster.ctl_json(&["application", "rotate", "shop"]);
    assert_eq!(site.refusal("POST /emails", "", &letter(to)), "403 invalid_api_key");
    site.key = rotated["key"].as_str().unwrap().to_owned();
    assert_eq!(site.send(1, "key", &letter("one@example.org")), id);
    site.cluster.ctl_json(&["user", "lock", "shop", "--reason", "test"]);
    assert_eq!(site.refusal("GET /suppressions", "", &json!({})), "403 invalid_api_key");
    site.cluster.ctl_json(&["user", "unlock", "shop"]);

    site.wait_until_idle();
    assert_eq!((site.copies(to).len(), site.copies("one@example.org").len()), (0, 1));
    site.cluster.ctl_json(&["application", "remove", "shop"]);
    assert_eq!(site.refusal("GET /suppressions", "", &json!({})), "404 not_found");
}

#[test]
fn key_and_event_outlive_the_node_that_has_made_them() {
    let mut site = Site::start("3");
    let to = "once@example.org";
    site.webhook.status.store(500, Ordering::SeqCst);
    let mut large = letter(to);
    large["text"] = json!("Hello\n".repeat(100_000));
    let ids = thread::scope(|scope| {
        let (site, large) = (&site, &large);
        [1, 2, 3]
            .map(|node| scope.spawn(move || site.send(node, "order/1", large)))
            .map(|it| it.join().unwrap())
    });
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    site.webhook.event("email.delivered", to);

    // The first application has its keys, and so its keyed mail, in the first partition.
    site.cluster.kill(1);
    site.webhook.status.store(204, Ordering::SeqCst);
    assert_eq!(site.send(2, "order/1", &large), ids[0]);
    site.wait_until_idle();
    let calls = site.webhook.calls("email.delivered", to);
    let events =
        BTreeSet::from_iter(calls.iter().map(|call| (&call.fields["webhook-id"], &call.body)));
    assert!(calls.len() > 1 && events.len() == 1, "{calls:?}");

    // Once its node is removed, that partition takes no new keys, but still answers for its own.
    site.cluster.ctl_json(&["node", "remove", "1", "--force", "--reason", "test"]);
    assert_eq!(site.send(3, "order/1", &large), ids[0]);
    let by_smtp = format!("From: {SHOP}\r\nResend-Idempotency-Key: order/2\r\n\r\nHello\r\n");
    for node in [2, 3] {
        wait_for("a confirmation by SMTP", PATIENCE, || {
            let mut client = Client::connect_tls(site.cluster.node(node).submissions).unwrap();
            client.ehlo().unwrap();
            client.auth_plain("shop", &site.key).unwrap();
            client.send(SHOP, &["smtp@example.org"], by_smtp.as_bytes()).unwrap().want(250).ok()
        });
    }
    site.wait_until_idle();
    assert_eq!((site.copies(to).len(), site.copies("smtp@example.org").len()), (1, 1));
    assert_eq!(field(&site.copy("smtp@example.org").content, "Resend-Idempotency-Key"), None);
}

/// Returns how many messages a second are accepted, once they have left the queue. Each of them has a
/// connection of its own, and the clients use all nodes.
fn rate(site: &Site, messages: usize, send: impl Fn(u64, usize) + Sync) -> f64 {
    let next = AtomicUsize::new(0);
    let start = Instant::now();
    thread::scope(|scope| {
        for node in (1..=3).cycle().take(24) {
            let (next, send) = (&next, &send);
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            scope.spawn(move || {
                numbers.take_while(|it| *it < messages).for_each(|it| send(node, it))
            });
        }
    });
    let rate = messages as f64 / start.elapsed().as_secs_f64();
    wait_for("the deliveries", 10 * PATIENCE, || (site.queued("*@example.org") == 0).then_some(()));
    rate
}

/// The figures are in docs/benchmarks.md.
#[test]
#[ignore = "a benchmark"]
fn rates_by_hand() {
    let number =
        |name, default| std::env::var(name).map_or(default, |it: String| it.parse().unwrap());
    let (messages, events) = (number("PPSW_MESSAGES", 2_000), number("PPSW_EVENTS", 100_000));
    let site = Site::start("3");
    let set = ["application", "set", "shop", "--recipients-per-hour", "100000000"];
    site.cluster.ctl_json(&[&set[..], &["--no-webhook"]].concat());
    let to = "rate@example.org";
    let content = format!("From: {SHOP}\r\nTo: {to}\r\nSubject: Your order\r\n\r\nHello\r\n");
    // These messages meet the same rules as those by HTTP, but need neither TLS nor a login.
    let by_smtp = |node, _| {
        send_message(site.cluster.node(node).submission, SHOP, &[to], content.as_bytes()).unwrap();
    };
    let mut before = Vec::new();
    for round in 0..3 {
        let smtp = rate(&site, messages, by_smtp);
        let http = rate(&site, messages, |node, _| drop(site.send(node, "", &letter(to))));
        let keyed = rate(&site, messages, |node, it| {
            drop(site.send(node, &format!("{round}/{it}"), &letter(to)))
        });
        println!("messages a second: SMTP {smtp:.0}, HTTP {http:.0}, HTTP with keys {keyed:.0}");
        before.push(smtp);
    }

    site.cluster.ctl_json(&[&set[..], &["--webhook", "https://127.10.0.80:1/dead"]].concat());
    // Suppressed recipients cause events without any delivery.
    let recipients = Vec::from_iter((0..100).map(|it| format!("r{it}@example.org")));
    let add = ["application", "suppressions", "shop", "--add"]
        .into_iter()
        .chain(recipients.iter().map(String::as_str));
    site.cluster.ctl_json(&Vec::from_iter(add));
    rate(&site, events / 100, |node, _| drop(site.send(node, "", &letter(recipients.clone()))));
    println!("waiting events: {}", site.queued("*.invalid"));
    // The deliverer takes each new event up once, and finds that it has to wait.
    thread::sleep(Duration::from_secs(30));
    for before in before {
        println!(
            "SMTP before {before:.0}, and with the events {:.0}",
            rate(&site, messages, by_smtp)
        );
    }
    println!("{}", site.cluster.ctl(&["status"]).1);
}
