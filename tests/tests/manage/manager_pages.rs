//! Managers change their own domains and lists in a real browser, at the sizes of a desk and of a phone. Saves
//! screenshots in `target/manage-pages/`.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use ppsw_tests::{
    browser::Browser,
    client::send_message,
    cluster::Cluster,
    ledger::ARRIVAL,
    sink::field,
    wait_for,
    web::{ADDRESS, Authority, provider},
};
use serde_json::{Value, json};

const PROVIDER: u16 = 8_460;
const SECRET: &str = "secret-of-the-client";

/// Time for a page to appear.
const PATIENCE: Duration = Duration::from_secs(20);

/// Sizes of screens in CSS pixels.
const PHONE: (u32, u32) = (390, 844);
const DESK: (u32, u32) = (1_100, 900);

fn pictures() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/manage-pages");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// A manager at a browser.
struct Manager {
    browser: Browser,
}

impl Manager {
    /// Waits for a page with this text.
    fn sees(&self, text: &str) {
        let script = "return document.readyState === 'complete' ? document.body.innerText : ''";
        wait_for(&format!("a page with {text:?}"), PATIENCE, || {
            let page = self.browser.eval(script);
            page.as_str().filter(|page| page.contains(text)).map(|_| ())
        });
    }

    /// Waits until a text is gone from the page.
    fn vanishes(&self, text: &str) {
        wait_for(&format!("a page without {text:?}"), PATIENCE, || {
            let page = self.browser.eval("return document.body.innerText");
            (!page.as_str()?.contains(text)).then_some(())
        });
    }

    /// Types into the field with this name.
    fn types(&self, name: &str, text: &str) {
        let (name, text) = (json!(name), json!(text));
        self.browser.eval(&format!(
            "const f = document.querySelector(`main [name=\"${{{name}}}\"]:not([type=hidden]), body > form [name=\"${{{name}}}\"]`); \
             f.value = {text}; f.dispatchEvent(new Event('input', {{ bubbles: true }}))"
        ));
    }

    /// Presses the only button or link with this text.
    fn presses(&self, text: &str) {
        let script = format!(
            "const all = [...document.querySelectorAll('button, a')].filter(e => e.innerText.trim() === {}); \
             if (all.length === 1) setTimeout(() => all[0].click()); return all.length",
            json!(text)
        );
        assert_eq!(self.browser.eval(&script), json!(1), "buttons and links {text:?}");
    }

    /// Saves a picture, and checks that the page fits on the screen and that every field has a name.
    fn shows(&self, name: &str) {
        for (size, phone, kind) in [(DESK, false, "desk"), (PHONE, true, "phone")] {
            self.browser.resize(size, phone);
            let wide =
                self.browser.eval("return document.documentElement.scrollWidth - innerWidth");
            assert!(wide.as_i64().unwrap() <= 0, "{name}, {kind}: {wide} pixels too wide");
            std::fs::write(pictures().join(format!("{name}-{kind}.png")), self.browser.picture())
                .unwrap();
        }
        self.browser.resize(DESK, false);
        let unnamed = self.browser.eval(
            "return [...document.querySelectorAll('input:not([type=hidden]), textarea:not([hidden]), select')]\
             .filter(e => !e.labels.length && !e.ariaLabel).map(e => e.name)",
        );
        assert_eq!(unnamed, json!([]), "fields without a label in {name}");
    }
}

/// Sends a message through a node, and returns the recipient that the sink sees.
fn led_to(cluster: &Cluster, node: u64, address: &str, subject: &str) -> String {
    let content = format!("Subject: {subject}\r\n\r\nx\r\n");
    send_message(cluster.node(node).smart, "a@example.org", &[address], content.as_bytes())
        .unwrap();
    wait_for(&format!("{subject:?}"), ARRIVAL, || {
        let mut maildir = cluster.maildir();
        let mut all = maildir.messages();
        let filed =
            all.find(|filed| field(&filed.content, "Subject").as_deref() == Some(subject))?;
        Some(filed.recipients.join(" "))
    })
}

#[test]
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
    let manager = Manager { browser: Browser::start() };
    let site = format!("http://{}", cluster.node(1).http);
    manager.browser.resize(DESK, false);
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

    manager.presses("Mail domains and lists");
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
