//! The same tour of the pages, in a real browser, on each policy that a new site begins with.

use std::{fs, ops::Deref};

use ppsw_tests::{
    client::Client,
    ledger::ARRIVAL,
    sink::{Filed, field},
    wait_for,
};

use crate::{
    site::{HOST, STRANGER, Site},
    visitor::{Visitor, arrived},
};

const ANNA: &str = "anna@example.edu";
const SHOP: &str = "offers@example.org";
const HOME: &str = "anna.home@example.org";

const FORWARDING: &str = "forwarding \"forwarding\" spam=#false\n";

/// A site with somebody at a browser.
struct Tour {
    name: &'static str,
    site: Site,
    visitor: Visitor,
}

impl Deref for Tour {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Tour {
    fn of(name: &'static str, site: Site) -> Self {
        Self { name, site, visitor: Visitor::start() }
    }

    /// Sends a message from the Internet. Only its header names the shop.
    fn receive(&self, to: &[&str], subject: &str) {
        let mut client = Client::connect_from(STRANGER.into(), self.cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        let content =
            format!("From: {SHOP}\r\nSubject: {subject}\r\n\r\nAll <b>half</b> price\r\n");
        client.send("mailer@example.org", to, content.as_bytes()).unwrap().want(250).unwrap();
    }

    fn shows(&self, page: &str) {
        self.visitor.sees("University of Example");
        self.visitor.shows(&format!("{}-{page}", self.name));
        self.visitor.sees_on_phone("nav", 25);
    }

    /// Anna uses her pages, and then her colleague at the help desk does.
    fn tour(&self, anna: &str, desk: &str, colleague: &str) {
        let Self { site: Site { cluster, .. }, visitor, .. } = self;
        visitor.opens(cluster, "/manage/me");
        visitor.sees("University of Example");
        visitor.signs_in(anna, "secret");
        visitor.sees("Mail is not forwarded");
        self.use_quarantine(colleague);
        self.forward(colleague);
        visitor.presses("Sign out");
        visitor.vanishes("Sign out");

        visitor.opens(cluster, "/manage/me");
        visitor.signs_in(desk, "secret");
        visitor.sees("Mail is not forwarded");
        self.search();
        visitor.opens(cluster, &format!("/manage/helpdesk/users?user=mailto:{ANNA}"));
        visitor.sees(&format!("is forwarded to {HOME}"));
        self.shows("user");
    }

    /// A message that Anna refuses and her colleague accepts waits in her quarantine.
    fn use_quarantine(&self, colleague: &str) {
        let Self { site: Site { cluster, .. }, visitor, .. } = self;
        visitor.types("refuse", &format!("The Shop <{SHOP}>"));
        visitor.presses("Save spam settings");
        visitor.sees("Your spam settings apply");
        self.receive(&[ANNA, colleague], "Winter sale");
        assert_eq!(arrived(cluster, "Winter sale").recipients, [colleague]);
        visitor.opens(cluster, "/manage/me/quarantine");
        visitor.reloads_until("Winter sale");
        visitor.sees("JST");
        self.shows("quarantine");
        visitor.sees_on_phone("main form[method=post] button", 80);
        visitor.presses("Subject: Winter sale");
        visitor.sees("All <b>half</b> price");
        self.shows("preview");
        visitor.presses("Always accept");
        self.wait_for_copy("Winter sale", ANNA);
        visitor.vanishes("All <b>half</b> price");
    }

    fn forward(&self, colleague: &str) {
        let Self { site: Site { cluster, .. }, visitor, .. } = self;
        visitor.opens(cluster, "/manage/me");
        visitor.types("address", HOME);
        visitor.presses("Save forwarding");
        visitor.sees("We have sent a link");
        visitor.confirms_forwarding(cluster, HOME);
        visitor.sees("Mail that is marked as spam is not forwarded");
        self.shows("settings");
        self.receive(&[ANNA, colleague], "Spring sale");
        self.wait_for_copy("Spring sale", HOME);
        self.wait_for_copy("Spring sale", colleague);
    }

    fn search(&self) {
        let Self { site: Site { cluster, .. }, visitor, .. } = self;
        for (field, text) in [
            ("recipient", "anna"),
            ("recipient", "Anna Smith <anna@example.edu>"),
            ("sender", "mailto:mailer@example.org"),
            ("sender", "example.org"),
        ] {
            visitor.opens(cluster, "/manage/helpdesk");
            visitor.types(field, text);
            visitor.presses("Search");
            visitor.sees("Results");
            visitor.reloads_until("mailer@example.org");
        }
        visitor.sees("JST");
        self.shows("search");
        visitor.sees_on_phone("tbody tr", 80);
    }

    fn wait_for_copy(&self, subject: &str, recipient: &str) {
        wait_for(&format!("{subject:?} for {recipient}"), ARRIVAL, || {
            let is_it = |filed: &Filed| {
                field(&filed.content, "Subject").as_deref() == Some(subject)
                    && filed.recipients.iter().any(|address| address == recipient)
            };
            self.cluster.maildir().messages().any(is_it).then_some(())
        });
    }
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_on_the_starter() {
    let site = Tour::of("starter", Site::from_example("starter"));
    site.edit("mx.example.edu", HOST);
    site.edit("/- forwarding", "forwarding");
    site.edit("table \"domainlist\"", "table \"domainlist\"; helpdesk \"*.example.edu\"");
    site.deliver_to_sink("store");
    // In the development cluster, example.org is the Internet.
    site.write("tables/domainlist", "example.edu\n");
    site.write("tables/alias_domains", "");
    site.write("users/stores", &format!("anna {0}\nben {0}\n", site.cluster.file.sink.smtp.ip()));
    site.offer_pages("example.edu", "anna", "ben");
    site.tour("anna", "ben", "ben@example.edu");

    site.visitor.opens(&site.cluster, "/manage/helpdesk/create");
    site.visitor.types("domain", "physics.example.edu");
    site.visitor.types("domain_manager", "ben");
    site.visitor.presses("Create domain");
    site.visitor.sees("The domain has been created");
    site.receive(&["postmaster@physics.example.edu"], "For the postmaster");
    arrived(&site.cluster, "For the postmaster");
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_in_front_of_microsoft_365() {
    let site = Tour::of("microsoft365", Site::from_example("microsoft365"));
    let sink = site.cluster.file.sink.smtp.ip();
    site.edit("mail.example.edu", HOST);
    site.edit("example-edu.mail.protection.outlook.com", &sink.to_string());
    site.edit("routers {\n", &format!("routers {{\n{FORWARDING}"));
    site.deliver_to_sink("tenant");
    site.offer_pages("example.edu", "anna", "ben");
    site.tour("anna", "ben", "ben@example.edu");
}

#[test]
#[ignore = "needs Chromium"]
fn pages_work_on_an_imported_postfix_with_two_domains() {
    const NAMESAKE: &str = "anna@college.example";
    let site = Tour::of("postfix", Site::start());
    let sink = site.cluster.file.sink.smtp;
    let hop = format!("[{}]:{}", sink.ip(), sink.port());
    let main = format!(
        "compatibility_level = 3.6\nmyhostname = {HOST}\nmyorigin = example.edu\nmydestination =\n\
         alias_maps =\nmynetworks = 192.168.0.0/16\nrelayhost = {hop}\n\
         virtual_mailbox_domains = example.edu college.example\nvirtual_transport = smtp:{hop}\n\
         virtual_mailbox_maps = hash:/etc/postfix/people\n"
    );
    let source = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("main.cf", main.as_str()),
        (
            "master.cf",
            "smtp inet n - y - - smtpd\nsmtp unix - - y - - smtp\nrelay unix - - y - - smtp\n",
        ),
        ("people", &format!("{ANNA} edu/anna/\n{NAMESAKE} college/anna/\n")),
    ] {
        fs::write(source.path().join(name), text).unwrap();
    }
    let source = source.path().to_str().unwrap();
    let (code, report) =
        site.cluster.ctl(&["import", "postfix", source, "--out", site.config.to_str().unwrap()]);
    assert_eq!(code, 0, "{report}");
    site.edit("nexthop \"virtual\"", &format!("{FORWARDING}nexthop \"virtual\""));
    site.offer_pages("example.edu college.example", ANNA, NAMESAKE);
    site.tour(ANNA, NAMESAKE, NAMESAKE);
}
