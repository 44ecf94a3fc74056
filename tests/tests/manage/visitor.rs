//! Uses the pages under `/manage` in a real browser. Saves screenshots in `target/manage-pages/`.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
    time::Duration,
};

use ppsw_tests::{
    browser::Browser,
    client::send_message,
    cluster::Cluster,
    ledger::ARRIVAL,
    sink::{Filed, field},
    wait_for,
};
use serde_json::{Value, json};

/// Time for a page to appear.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// The mail log reaches its file a moment after the event, and a user's searches are limited.
const RELOAD_PAUSE: Duration = Duration::from_millis(500);

/// Sizes of screens in CSS pixels.
pub(crate) const PHONE: (u32, u32) = (390, 844);
pub(crate) const DESK: (u32, u32) = (1_100, 900);

fn pictures() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/manage-pages");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Somebody at a browser.
pub(crate) struct Visitor {
    pub(crate) browser: Browser,
    last_page: RefCell<String>,
}

impl Drop for Visitor {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the last page that was awaited:\n{}", self.last_page.borrow());
        }
    }
}

impl Visitor {
    pub(crate) fn start() -> Self {
        let browser = Browser::start();
        browser.resize(DESK, false);
        Self { browser, last_page: RefCell::default() }
    }

    /// Opens a page on node 1.
    pub(crate) fn opens(&self, cluster: &Cluster, path: &str) {
        self.browser.open(&format!("http://{}{path}", cluster.node(1).http));
    }

    pub(crate) fn signs_in(&self, user: &str, password: &str) {
        self.sees("Password");
        self.types("user", user);
        self.types("password", password);
        self.presses("Sign in");
        self.sees("Sign out");
    }

    /// Follows the link that was sent to a forwarding address.
    pub(crate) fn confirms_forwarding(&self, cluster: &Cluster, address: &str) {
        let question = arrived(cluster, "Confirm the forwarding of your mail");
        assert_eq!(question.recipients, [address]);
        let text = String::from_utf8(question.content).unwrap();
        let link = text.lines().find_map(|line| Some(&line[line.find("/manage/me/")?..])).unwrap();
        self.opens(cluster, link);
        self.presses("Confirm");
        self.sees(&format!("is forwarded to {address}"));
    }

    /// Reloads the page until it has this text.
    pub(crate) fn reloads_until(&self, text: &str) {
        wait_for(&format!("a page with {text:?}"), PATIENCE, || {
            self.browser.open(self.browser.eval("return location.href").as_str()?);
            self.has(text).then_some(()).or_else(|| {
                std::thread::sleep(RELOAD_PAUSE);
                None
            })
        });
    }

    /// Checks that an element ends within the upper `percent` of a phone's first screen.
    pub(crate) fn sees_on_phone(&self, selector: &str, percent: u32) {
        self.browser.resize(PHONE, true);
        let element = format!("document.querySelector({})", json!(selector));
        let script = format!("return {element}.getBoundingClientRect().bottom + scrollY");
        let bottom = self.browser.eval(&script).as_f64().unwrap();
        assert!(bottom <= f64::from(PHONE.1 * percent / 100), "{selector} ends at {bottom}");
        self.browser.resize(DESK, false);
    }

    /// Waits for a page with this text.
    pub(crate) fn sees(&self, text: &str) {
        wait_for(&format!("a page with {text:?}"), PATIENCE, || self.has(text).then_some(()));
    }

    fn has(&self, text: &str) -> bool {
        let script = "return document.readyState === 'complete' ? document.body.innerText : ''";
        self.last_page.replace(self.browser.eval(script).as_str().unwrap_or_default().to_owned());
        self.last_page.borrow().contains(text)
    }

    /// Waits until a text is gone from the page.
    pub(crate) fn vanishes(&self, text: &str) {
        wait_for(&format!("a page without {text:?}"), PATIENCE, || {
            let page = self.browser.eval("return document.body.innerText");
            (!page.as_str()?.contains(text)).then_some(())
        });
    }

    /// Types into the field with this name.
    pub(crate) fn types(&self, name: &str, text: &str) {
        let (name, text) = (json!(name), json!(text));
        self.browser.eval(&format!(
            "const f = document.querySelector(`main [name=\"${{{name}}}\"]:not([type=hidden]), body > form [name=\"${{{name}}}\"]`); \
             f.value = {text}; f.dispatchEvent(new Event('input', {{ bubbles: true }}))"
        ));
    }

    /// Presses the only button, link or box with this text.
    pub(crate) fn presses(&self, text: &str) {
        let script = format!(
            "const all = [...document.querySelectorAll('button, a, .check label')].filter(e => e.innerText.trim() === {}); \
             if (all.length === 1) setTimeout(() => all[0].click()); return all.length",
            json!(text)
        );
        assert_eq!(self.browser.eval(&script), json!(1), "buttons and links {text:?}");
    }

    /// Saves a picture, and checks that the page fits on the screen and that every field has a name.
    pub(crate) fn shows(&self, name: &str) {
        for (size, phone, kind) in [(DESK, false, "desk"), (PHONE, true, "phone")] {
            self.browser.resize(size, phone);
            let wide =
                self.browser.eval("return document.documentElement.scrollWidth - innerWidth");
            assert!(wide.as_i64().unwrap() <= 0, "{name}, {kind}: {wide} pixels too wide");
            std::fs::write(pictures().join(format!("{name}-{kind}.png")), self.browser.picture())
                .unwrap();
            self.check_accessibility(name);
        }
        self.browser.resize(DESK, false);
        let unnamed = self.browser.eval(
            "return [...document.querySelectorAll('input:not([type=hidden]), textarea:not([hidden]), select')]\
             .filter(e => !e.labels.length && !e.ariaLabel).map(e => e.name)",
        );
        assert_eq!(unnamed, json!([]), "fields without a label in {name}");
    }

    /// Runs axe-core, and fails if it finds a serious fault.
    fn check_accessibility(&self, name: &str) {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/axe/axe.min.js");
        let axe = std::fs::read_to_string(path).expect("`tests/install all` gets axe-core");
        let run =
            "return axe.run().then(r => r.violations.map(v => [v.impact, v.id, v.nodes[0].html]))";
        let found = self.browser.eval(&format!("{axe};\n{run}"));
        println!("axe-core, {name}: {found}");
        let is_serious = |it: &Value| it[0] == "serious" || it[0] == "critical";
        assert!(!found.as_array().unwrap().iter().any(is_serious), "{name}: {found}");
    }
}

/// Waits for the sink to get a message with this subject.
pub(crate) fn arrived(cluster: &Cluster, subject: &str) -> Filed {
    wait_for(&format!("{subject:?}"), ARRIVAL, || {
        let is_it = |filed: &&Filed| field(&filed.content, "Subject").as_deref() == Some(subject);
        cluster.maildir().messages().find(is_it).cloned()
    })
}

/// Sends a message through a node, and returns the recipient that the sink sees.
pub(crate) fn led_to(cluster: &Cluster, node: u64, address: &str, subject: &str) -> String {
    let content = format!("Subject: {subject}\r\n\r\nx\r\n");
    send_message(cluster.node(node).smart, "a@example.org", &[address], content.as_bytes())
        .unwrap();
    arrived(cluster, subject).recipients.join(" ")
}

/// Scales the time that a page may take in a release build. Other builds get five times as long.
pub(crate) fn for_this_build(limit: Duration) -> Duration {
    if cfg!(debug_assertions) { 5 * limit } else { limit }
}
