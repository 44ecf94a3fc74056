//! Uses the pages under `/manage` in a real browser. Saves screenshots in `target/manage-pages/`.

use std::{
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

/// Sizes of screens in CSS pixels.
const PHONE: (u32, u32) = (390, 844);
const DESK: (u32, u32) = (1_100, 900);

fn pictures() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/manage-pages");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Somebody at a browser.
pub(crate) struct Visitor {
    pub(crate) browser: Browser,
}

impl Visitor {
    pub(crate) fn start() -> Self {
        let browser = Browser::start();
        browser.resize(DESK, false);
        Self { browser }
    }

    /// Waits for a page with this text.
    pub(crate) fn sees(&self, text: &str) {
        let script = "return document.readyState === 'complete' ? document.body.innerText : ''";
        wait_for(&format!("a page with {text:?}"), PATIENCE, || {
            let page = self.browser.eval(script);
            page.as_str().filter(|page| page.contains(text)).map(|_| ())
        });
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

    /// Presses the only button or link with this text.
    pub(crate) fn presses(&self, text: &str) {
        let script = format!(
            "const all = [...document.querySelectorAll('button, a')].filter(e => e.innerText.trim() === {}); \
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

    /// Runs axe-core, if `PPSW_AXE` names its file `axe.min.js`.
    fn check_accessibility(&self, name: &str) {
        let Ok(path) = std::env::var("PPSW_AXE") else { return };
        let axe = std::fs::read_to_string(path).unwrap();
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
