//! Opens the status page of a real cluster in a real browser. Checks its contents, that it fits on
//! a phone, and that names from outside cannot inject markup. Saves screenshots in
//! `target/status-page/`.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use ppsw_tests::{
    browser::Browser,
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE, http_get},
    hops::add_to_zone,
    patient,
    sink::ID_FIELD,
    wait_for,
};

/// A malicious name that somebody may give to an operator as a destination.
const HOSTILE: &str = "<img src=x onerror=alert(1)>";

/// Sizes of screens in CSS pixels.
const PHONE: (u32, u32) = (390, 844);
const DESK: (u32, u32) = (1200, 900);

fn pictures() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/status-page");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

fn done(cluster: &Cluster, arguments: &[&str]) {
    let (code, text) = cluster.ctl(arguments);
    assert_eq!(code, 0, "{arguments:?}: {text}");
}

/// Messages to a domain whose host does not answer.
const UNANSWERED: usize = 120;

/// Queues messages. They stay in the queue, because deliveries to their domains are suspended, or
/// because no host answers.
fn fill(cluster: &mut Cluster) {
    let zone = "physics MX 10 sink\nalumni MX 10 sink\n";
    add_to_zone(cluster, zone, "alumni");
    let content = b"Subject: x\r\n\r\nx\r\n";
    for destination in ["example.org", "hermes.cam.ac.uk", "alumni.example.org"] {
        done(cluster, &["suspend", destination, "--for", "1h", "--reason", "test"]);
    }
    let (code, text) = cluster.ctl(&["suspend", HOSTILE, "--for", "1h", "--reason", "test"]);
    assert_eq!(code, 2, "{text}");
    done(cluster, &["shed", "set", "mx", "25%", "--for", "30m", "--reason", "test"]);
    let recipients = ["somebody@example.org", "somebody@example.org", "spqr1@hermes.cam.ac.uk"];
    for (number, recipient) in recipients.into_iter().enumerate() {
        let content = format!("{ID_FIELD}: page-{number}\r\n\r\nx\r\n");
        send_message(cluster.node(1).smart, "a@example.org", &[recipient], content.as_bytes())
            .unwrap();
    }
    // The host is asked whether it takes a bounce.
    send_message(cluster.node(1).smart, "", &["somebody@alumni.example.org"], content).unwrap();
    cluster.kill_sink();
    let mut client = Client::connect(cluster.node(3).smart).unwrap();
    client.ehlo().unwrap();
    for _ in 0..UNANSWERED {
        let recipient = ["somebody@physics.example.org"];
        let reply = client.send("a@example.org", &recipient, content).unwrap();
        assert_eq!(reply.code, 250, "{reply:?}");
    }
    client.quit();
}

/// Returns the visible texts of all elements that match a selector.
fn texts(browser: &Browser, selector: &str) -> Vec<String> {
    let script = format!(
        "return Array.from(document.querySelectorAll({selector:?}), e => e.innerText.replace(/\\s+/g, ' ').trim())"
    );
    let texts = browser.eval(&script);
    texts.as_array().unwrap().iter().map(|text| text.as_str().unwrap().to_owned()).collect()
}

/// Reloads the page until a condition holds.
fn open_until(browser: &Browser, url: &str, what: &str, met: impl Fn(&Browser) -> bool) {
    wait_for(what, PATIENCE, || {
        browser.open(url);
        met(browser).then_some(())
    });
}

/// Takes a screenshot. It must be more than twice as large as that of an empty page.
fn picture(browser: &Browser, name: &str, url: &str) {
    browser.open("about:blank");
    let blank = browser.picture().len();
    browser.open(url);
    let picture = browser.picture();
    std::fs::write(pictures().join(name), &picture).unwrap();
    println!("{name}: {} bytes, blank {blank}", picture.len());
    assert!(picture.starts_with(b"\x89PNG") && picture.len() > 2 * blank.max(4_000), "{name}");
}

#[test]
#[ignore = "needs Chromium"]
fn status_page_fits_on_phone_and_desktop() {
    let mut cluster = Cluster::start();
    // Later views show the rates since this one.
    http_get(cluster.node(1).http, "/").expect("the page");
    fill(&mut cluster);
    done(&cluster, &["drain", "2"]);
    let url = format!("http://{}/", cluster.node(1).http);
    let browser = Browser::start();
    browser.resize(PHONE, true);
    open_until(&browser, &url, "the drain and the queue on the page", |browser| {
        let drained = texts(browser, "#node-2 .chip");
        // All but a bounce.
        let counts = texts(browser, "#messages, #deferred") == ["124", "123"];
        // A busy machine may cause an election.
        let is_shown = |(partition, leader)| {
            let row = texts(browser, &format!("#group-{partition}")).concat();
            row.contains(&format!("partition {partition} node {leader} "))
        };
        drained == ["drained"] && counts && cluster.leaders().into_iter().all(is_shown)
    });

    let nodes = texts(&browser, "#nodes tbody tr");
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    assert!(nodes[1].contains("safe to stop") && nodes[1].contains("nothing"), "{nodes:?}");
    let ready = texts(&browser, "#node-1 .chip, #node-3 .chip");
    assert_eq!(ready, ["ready", "ready"]);
    let groups = texts(&browser, "#groups tbody tr");
    assert_eq!(groups.len(), 4, "{groups:?}");
    // Domain, recipients, deferred, oldest, next retry, last error.
    let destinations = texts(&browser, "#destinations tbody td");
    let rows = [
        (["physics.example.org", "120", "120"], "refused"),
        (["example.org", "2", "2"], "suspended by a queue rule"),
        (["hermes.cam.ac.uk", "1", "1"], "suspended by a queue rule"),
        (["alumni.example.org undeliverable bounces: 1", "1", "1"], "suspended by a queue rule"),
    ];
    assert_eq!(destinations.len(), 6 * rows.len(), "{destinations:?}");
    for (cells, (counts, error)) in destinations.chunks(6).zip(rows) {
        assert_eq!(cells[..3], counts);
        assert!(cells[4].starts_with("in ") && cells[5].contains(error), "{cells:?}");
    }
    let summary = cluster.ctl_json(&["queue", "summary"]);
    assert_eq!((&summary["deferred"], &summary["bounces"]), (&123.into(), &1.into()));
    assert!(summary["domains"][0]["last_error"].as_str().unwrap().contains("refused"));
    let accepted = texts(&browser, "#accepted").concat();
    assert!(accepted.parse::<f64>().unwrap() > 0.0, "{accepted} messages/s");
    let ages = texts(&browser, "#ages tbody tr");
    assert!(ages[0].starts_with("less than 10 min 124"), "{ages:?}");
    let health = texts(&browser, "#health").concat();
    assert!(health.contains("(node 2) has been drained since"), "{health}");
    assert_eq!(texts(&browser, "#backlog"), ["123 of 124 messages are deferred."]);
    assert!(texts(&browser, "#certificates").concat().contains("Next to expire: the "));
    assert!(nodes.iter().all(|node| node.contains("iB")), "no free space: {nodes:?}");

    let rules = texts(&browser, "#rules li");
    assert!(rules.iter().any(|rule| rule.contains("25 % of the sessions of mx")), "{rules:?}");
    assert!(rules.iter().any(|rule| rule.contains("deliveries to example.org ")), "{rules:?}");
    assert_eq!(browser.eval("return document.querySelectorAll('img, script').length"), 0);
    let text = texts(&browser, "body").concat();
    let addresses = text.contains("somebody") || text.contains("spqr1") || text.contains('@');
    assert!(!addresses, "an address of a person is shown: {text}");

    let width = "return [document.documentElement.scrollWidth, window.innerWidth]";
    assert_eq!(browser.eval(width), serde_json::json!([PHONE.0, PHONE.0]), "wider than the phone");
    picture(&browser, "phone.png", &url);
    browser.prefer_dark(true);
    browser.open(&url);
    let paper = "return getComputedStyle(document.body).backgroundColor";
    let dark = browser.eval(paper);
    picture(&browser, "phone-dark.png", &url);
    browser.resize(DESK, false);
    picture(&browser, "desk-dark.png", &url);
    browser.prefer_dark(false);
    browser.open(&url);
    assert_ne!(browser.eval(paper), dark, "the style of the page, or its dark half, is not used");
    // A desktop browser uses some of the width for its scroll bar.
    let wide = browser.eval(width)[0].as_u64().unwrap();
    assert!(wide <= DESK.0.into(), "{wide} is wider than the desk");
    picture(&browser, "desk.png", &url);
}

#[test]
fn status_page_reports_a_hanging_node_without_delay() {
    let cluster = Cluster::start();
    let address = cluster.node(1).http;
    let page = || {
        let start = Instant::now();
        let (status, body) = http_get(address, "/").expect("the page");
        assert_eq!(status, 200);
        (body, start.elapsed())
    };
    wait_for("a green page", PATIENCE, || page().0.contains("Mail is flowing.").then_some(()));
    cluster.stop_node(3);
    let slowest = wait_for("node 3 to be silent on the page", PATIENCE, || {
        let (body, took) = page();
        body.contains("(node 3) has been down since").then_some(took)
    });
    assert!(slowest < patient(Duration::from_secs(4)), "{slowest:?}");
    // Requests within a short time get the same cached view.
    let taken = |body: &str| body.split_once(") at ").unwrap().1[..23].to_owned();
    let start = Instant::now();
    let many: Vec<String> = (0..50).map(|_| taken(&page().0)).collect();
    let views = many.iter().collect::<std::collections::BTreeSet<_>>().len();
    let most = start.elapsed().as_secs() / 3 + 2;
    assert!(views as u64 <= most, "{views} views in {:?}", start.elapsed());
    cluster.continue_node(3);
    wait_for("node 3 on the page again", PATIENCE, || {
        page().0.contains("Mail is flowing.").then_some(())
    });
}
