//! Managers change their own domains and lists in a real browser, at the sizes of a desk and of a phone.

use std::time::{Duration, Instant};

use ppsw_tests::{
    cluster::Cluster,
    wait_for,
    web::{ADDRESS, Authority, provider},
};
use serde_json::Value;

use crate::visitor::{PATIENCE, Visitor, led_to};

const PROVIDER: u16 = 8_460;
const SECRET: &str = "secret-of-the-client";

#[test]
#[ignore = "needs Chromium and curl"]
fn managers_change_addresses_in_a_browser() {
    let mut cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca of the test");
    ca.store(&dir.path().join("ca.pem"));
    ca.issue(dir.path(), "provider", ADDRESS, 2100);
    std::fs::write(dir.path().join("secret"), format!("{SECRET}\n")).unwrap();
    let _provider = provider(dir.path(), PROVIDER, "provider", SECRET);
    let at = |name: &str| format!("{:?}", dir.path().join(name));
    for id in 1..=3 {
        cluster.configure_section(
            id,
            "manage",
            &[
                ("oidc_issuer", &format!("\"https://{ADDRESS}:{PROVIDER}\"")),
                ("oidc_client_id", "\"ppswitch\""),
                ("oidc_secret_file", &at("secret")),
                ("oidc_ca_file", &at("ca.pem")),
            ],
        );
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }

    // Signing in leads back to the page that was asked for.
    let manager = Visitor::start();
    let site = format!("http://{}", cluster.node(1).http);
    manager.browser.open(&format!("{site}/manage"));
    manager.sees("With your organisation's account");
    manager.shows("sign-in");
    manager.presses("Continue");
    wait_for("the provider", PATIENCE, || {
        (manager.browser.eval("return document.title") == "Provider").then_some(())
    });
    manager.types("user", "spqr5");
    manager.presses("Go");
    manager.sees("Your mail domains and lists");
    manager.shows("home");
    manager.presses("botolph.cam.ac.uk\n9 addresses");
    manager.sees("Add an address");

    // Problems are shown while the manager types.
    manager.types("alias", "bursar");
    manager.types("targets", "fred");
    manager.sees("add the @ and the domain");
    manager.types("targets", "new.bursar@example.org");
    manager.types("note", "since January");
    manager.vanishes("add the @ and the domain");
    manager.shows("domain");
    let hostile = "<img src=x onerror=document.title='hacked'>";
    manager.types("note", hostile);
    manager.presses("Preview");
    manager.sees("1 change");
    manager.sees(hostile);
    manager.shows("preview");

    // Mail follows on another node at once.
    let old = led_to(&cluster, 2, "bursar@botolph.cam.ac.uk", "before");
    manager.presses("Save");
    manager.sees("Saved: changed bursar");
    let saved = Instant::now();
    let new = led_to(&cluster, 2, "bursar@botolph.cam.ac.uk", "after");
    assert_eq!((old.as_str(), new.as_str()), ("bursar@eng.cam.ac.uk", "new.bursar@example.org"));
    println!("mail arrived at the new address {:?} after the page said so", saved.elapsed());
    manager.shows("saved");
    manager.presses("Undo");
    manager.sees("changed bursar");
    wait_for("the undone change", Duration::from_secs(1), || {
        let (_, text) =
            cluster.ctl(&["tables", "get", "domains/botolph.cam.ac.uk/aliases", "bursar"]);
        text.contains("bursar@eng.cam.ac.uk").then_some(())
    });
    assert_eq!(led_to(&cluster, 3, "bursar@botolph.cam.ac.uk", "undone"), old);
    manager.presses("History");
    manager.sees("undoing an earlier change");
    manager.shows("history");
    assert_ne!(manager.browser.eval("return document.title"), "hacked");

    manager.browser.eval("setTimeout(() => document.querySelector('a.home').click())");
    manager.sees("Your mail domains and lists");
    manager.presses("punting\n2 members");
    manager.sees("Who may post?");
    manager.shows("list");

    // The session counts on every node, and only for what the user manages.
    let cookies = manager.browser.cookies();
    let other = format!("http://{}/manage/domains", cluster.node(2).http);
    let status = |path: &str| fetch(&format!("{other}/{path}"), &cookies);
    assert_eq!(status("botolph.cam.ac.uk"), 200);
    assert_eq!(status("cam.ac.uk"), 404);
}

/// Fetches a page with these cookies, and returns its status.
fn fetch(url: &str, cookies: &Value) -> u16 {
    let all = cookies.as_array().unwrap().iter();
    let all =
        all.map(|c| format!("{}={}", c["name"].as_str().unwrap(), c["value"].as_str().unwrap()));
    let cookies = all.collect::<Vec<_>>().join("; ");
    let arguments =
        ["-s", "-o", "/dev/null", "-w", "%{http_code}", "-H", &format!("Cookie: {cookies}"), url];
    let output = std::process::Command::new("curl").args(arguments).output().unwrap();
    String::from_utf8(output.stdout).unwrap().parse().unwrap()
}
