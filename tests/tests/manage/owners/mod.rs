//! A message knows whose it is, and nobody but an administrator can give it to somebody else.

mod careers;
mod office;

use std::process::Command;

use office::{CHIEF, Office, SPAMMER, WRITER, address, page_with};
use ppsw_tests::wait_for;

use crate::{
    quarantine::PAGE,
    visitor::{PATIENCE, arrived},
};

const KIM: &str = "kim@example.edu";
const LEE: &str = "lee@example.edu";
const MY_MAIL: &str = "/manage/me/mail";
const HELD_SPAM: &str = "/manage/helpdesk/spam";

#[test]
#[ignore = "needs curl"]
fn mail_of_a_leaver_waits_until_they_are_restored() {
    let mut office = Office::start(&["kim", "lee"], "");
    office.suspend();
    let waiting = office.receive(WRITER, KIM, "For Kim");
    let spam = office.receive(SPAMMER, LEE, "Offer");
    let staff = std::mem::take(&mut office.staff);
    office.push();
    office.ctl(&["user", "remove", "lee"]);
    office.staff = staff;
    office.write_tables();
    let dir = office.site.cluster.dir().join("config");
    let said = office.ctl(&["tables", "push", dir.to_str().unwrap(), "--reason", "new staff"]);
    assert!(said.contains("it makes 2 of 2 queued recipients wait"), "{said}");
    office.resume();
    wait_for("a deferral", PATIENCE, || {
        office.ctl(&["queue", "show", &waiting]).contains("passed to another person").then_some(())
    });
    assert!(office.site.cluster.figure(1, "ppsw_owner_changed_deferrals_total", "") > Some(0.0));
    office.ctl(&["user", "restore", "kim"]);
    // This fails if the message has already left.
    office.site.cluster.ctl(&["queue", "retry", &waiting]);
    assert_eq!(arrived(&office.site.cluster, "For Kim").recipients, [KIM]);
    assert!(!office.visit("lee").get(PAGE).contains("Offer"));
    let desk = office.visit(CHIEF);
    assert!(desk.get(HELD_SPAM).contains(LEE));
    desk.post(HELD_SPAM, &format!("id={spam}&recipient={LEE}"), "Its recipient has left");
}

#[test]
#[ignore = "needs curl"]
fn help_desk_releases_the_spam_of_a_group_but_not_the_hold_of_an_operator() {
    let office = Office::start(&["kim"], "");
    let desk = office.visit(CHIEF);
    office.receive(SPAMMER, KIM, "Private offer");
    let spam = office.receive(SPAMMER, "team@example.edu", "Offer");
    let page = desk.get(HELD_SPAM);
    assert!(page.contains("team@") && !page.contains("kim@") && !page.contains("Offer"), "{page}");
    desk.post(HELD_SPAM, &format!("id={spam}&recipient=team@example.edu"), "has been released");
    assert_eq!(arrived(&office.site.cluster, "Offer").recipients, [&address(CHIEF), KIM]);

    office.suspend();
    let held = office.receive(WRITER, KIM, "Evidence");
    office.ctl(&["queue", "hold", &held, "--reason", "legal hold"]);
    let path = format!("/manage/helpdesk/messages/{held}");
    desk.post(&path, "action=release", "only an operator can release");
}

#[test]
#[ignore = "needs curl"]
fn redirected_mail_is_found_but_not_called_delivered() {
    let rule = format!("warn senders=\"shop@example.org\" redirect={LEE:?}");
    let office = Office::start(&["kim", "lee", "max"], &rule);
    let cluster = &office.site.cluster;
    office.receive("shop@example.org", KIM, "By a rule");
    assert_eq!(arrived(cluster, "By a rule").recipients, [LEE]);
    let page = page_with(&office.visit("kim"), MY_MAIL, "shop@example.org");
    assert!(page.contains("Not delivered") && !page.contains("lee@"), "{page}");
    let desk = office.visit(CHIEF);
    page_with(&desk, "/manage/helpdesk?recipient=kim", "shop@example.org");
    let logged = cluster.ctl_json(&["log", "--since", "1h", "--recipient", KIM]).to_string();
    assert!(logged.contains("\"replaced\""), "{logged}");

    office.suspend();
    let id = office.receive(WRITER, "desk-2@north.example", "By an operator");
    let redirect = ["queue", "redirect", "--sender", WRITER, "--to", LEE, "--reason", "x", "--yes"];
    let credential = cluster.dir().join("operator");
    let folder = credential.to_str().unwrap();
    office.ctl(&["credentials", "create", "night", "--role", "operator", "--out", folder]);
    for more in [&[][..], &["--standing", "1h"]] {
        let mut ctl = Command::new(ppsw_tests::client::program("ppswctl"));
        ctl.args(["--address", &cluster.node(1).control.to_string(), "--credentials", folder]);
        let refusal = ctl.args(redirect).args(more).output().unwrap().stderr;
        assert!(String::from_utf8_lossy(&refusal).contains("needs admin credentials"), "{more:?}");
    }
    office.ctl(&redirect);
    office.resume();
    // This fails if the message has already left.
    cluster.ctl(&["queue", "retry", &id]);
    assert_eq!(arrived(cluster, "By an operator").recipients, [LEE]);
    page_with(&office.visit("max"), MY_MAIL, "Sent to another address");
    page_with(&desk, "/manage/helpdesk?recipient=max@example.edu", "Sent to another address");
}

#[test]
#[ignore = "needs curl"]
fn rename_onto_a_colleague_needs_force_and_can_be_undone() {
    let office = Office::start(&["kim", "lee"], "");
    let tables = [("kims", KIM), ("lees", LEE), ("both", "kim@example.edu\nlee@example.edu")];
    for (list, members) in tables {
        office.site.write(&format!("lists/{list}/members"), &format!("{members}\n"));
        office.site.write(&format!("lists/{list}/managers"), "chief@example.edu\n");
    }
    office.push();
    office.receive(SPAMMER, KIM, "For Kim");
    office.receive(SPAMMER, LEE, "For Lee");
    let reports =
        || ["kim", "lee"].map(|name| office.site.cluster.ctl_json(&["user", "show", name]));
    let before = reports();
    wait_for("a refusal", PATIENCE, || {
        let (code, said) = office.site.cluster.ctl(&["user", "rename", "kim", "lee"]);
        assert_eq!(code, 1, "{said}");
        said.contains("has received mail").then_some(())
    });
    office.ctl(&["user", "rename", "kim", "lee", "--force"]);
    assert!(office.visit("lee").get(PAGE).contains("For Kim"));
    assert!(office.ctl(&["user", "rename", "lee", "kim"]).contains("undone"));
    for (after, before) in reports().iter().zip(&before) {
        for part in ["account", "lists", "quarantine"] {
            assert_eq!(after[part], before[part]);
        }
    }
}

#[test]
#[ignore = "needs curl"]
fn mail_that_waits_for_a_leaver_is_no_reason_to_roll_back() {
    let mut office = Office::start(&["kim"], "");
    // With this option, every change says how to undo it.
    office.site.edit("grace_period \"1h\"", "");
    office.push();
    let dir = office.site.cluster.dir().join("config");
    let push = ["tables", "push", dir.to_str().unwrap(), "--reason", "a test", "--force"];
    let active = |office: &Office| {
        office.site.cluster.ctl_json(&["tables", "versions"])["active"].to_string()
    };
    let with_leaver = active(&office);
    office.suspend();
    // So many recipients would start a grace period if they counted as rerouted.
    for number in 0..4 {
        office.receive(WRITER, KIM, &format!("Number {number}"));
    }
    let staff = std::mem::take(&mut office.staff);
    office.push();
    office.staff = staff;
    office.push();
    office.ctl(&["policy", "confirm"]);
    let with_newcomer = active(&office);

    office.site.write("tables/unrelated", "key value\n");
    let said = office.ctl(&push);
    assert!(said.contains("4 of 4 queued recipients wait") && !said.contains("rollback"), "{said}");
    for version in [with_newcomer, with_leaver] {
        let said = office.ctl(&["tables", "rollback", &version, "--reason", "a test"]);
        assert!(!said.contains("tables rollback"), "{version}: {said}");
    }
}

#[test]
#[ignore = "needs curl"]
fn removal_separates_two_people_whom_one_push_has_joined() {
    let mut office = Office::start(&["kim"], "");
    office.suspend();
    let waiting = office.receive(WRITER, KIM, "For the first Kim");
    // To ppswitch, this looks like a new password.
    office.passwords.insert("kim", Some("{SSHA}AAAAD7+4jp6oIsGglETLAoDQo7twb/lS"));
    office.push();
    office.ctl(&["user", "remove", "kim"]);
    office.resume();
    wait_for("a deferral", PATIENCE, || {
        office.ctl(&["queue", "show", &waiting]).contains("passed to another person").then_some(())
    });
}
