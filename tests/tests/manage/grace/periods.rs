//! The option `grace_period`: what it defers, what it says, whom it wakes, and when it ends.

use std::{net::Ipv4Addr, thread::sleep, time::Duration};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    hops::{mainlog, queue},
    milter::{Milter, Script},
    wait_for,
};

use super::site::{Fate, INSIDE, Mail, OUTSIDE, Servers, Site};

fn start() -> (Site, Servers) {
    let servers = Servers::start();
    (Site::new(Cluster::start_with(&["--nodes", "1"]), &servers), servers)
}

fn code_for(site: &Site, user: &str) -> u16 {
    site.offer(&Mail::from_outside(user)).code
}

fn is_alarmed(site: &Site) -> bool {
    let (_, status) = site.cluster.ctl(&["status"]);
    status.contains("Mail of several people has been deferred")
}

#[test]
fn only_new_refusals_are_deferred_until_the_change_is_confirmed() {
    let (site, _servers) = start();
    site.edit("tables/aliases", "office", "ofice");
    assert!(site.push().contains("otherwise `ppswctl policy confirm`"));

    let reply = site.offer(&Mail::from_outside("office"));
    assert_eq!(reply.code, 450);
    assert!(
        reply.text.contains("No such user") && reply.text.contains("temporary until 20"),
        "{reply:?}"
    );
    wait_for("the reason in the log", PATIENCE, || {
        let (_, log) = site.cluster.ctl(&["log", "--rejected"]);
        log.contains("A recent change of our configuration").then_some(())
    });
    assert_eq!(code_for(&site, "nobody"), 550);
    assert_eq!(
        site.offer(&Mail::new(OUTSIDE, "spammer@far.example", "anna@example.edu")).code,
        550
    );
    assert_eq!(code_for(&site, "ofice"), 250);

    assert!(site.confirm().contains("confirmed version"));
    assert_eq!(code_for(&site, "office"), 550);
    assert!(site.confirm().contains("nothing to do"));
}

#[test]
fn each_change_is_covered_for_its_own_period() {
    let (site, servers) = start();
    site.edit("policy.kdl", "\"1h\"", "\"10s\"");
    site.cluster.apply_config();
    // Only the second of these four configurations knows Dora.
    site.edit("tables/stores", "carl", &format!("dora {}\ncarl", servers.store.address));
    site.set("stores");
    site.edit("tables/stores", "dora", "door");
    assert!(site.set("stores").contains("the change of stores"));
    site.edit("tables/aliases", "anna", "ben");
    site.set("aliases");
    assert_eq!(code_for(&site, "dora"), 450);
    wait_for("the end of the period", PATIENCE, || (code_for(&site, "dora") == 550).then_some(()));
}

#[test]
fn leaver_and_spammer_wake_nobody_but_lost_users_do() {
    let (site, _servers) = start();
    site.edit("tables/aliases", "office", "c.smith: carl@example.edu\noffice");
    site.push();
    site.edit("tables/stores", "carl", "# carl");
    site.edit("policy.kdl", "require domains", "deny senders=\"*@spam.example\"\nrequire domains");
    site.push();
    for (number, user) in (1..).zip(["anna", "ben", "office"]) {
        let client = Ipv4Addr::new(127, 200, number, 1);
        let spam =
            Mail::new(client, &format!("{number}@spam.example"), &format!("{user}@example.edu"));
        assert_eq!(site.offer(&spam).code, 450);
        let letter = Mail::new(client, &format!("a@{number}.example"), "carl@example.edu");
        assert_eq!(site.offer(&letter).code, 450);
    }
    assert_eq!(code_for(&site, "c.smith"), 450);
    assert!(!is_alarmed(&site));

    let good = site.version();
    site.write("tables/stores", "");
    site.push();
    assert!(!is_alarmed(&site), "nothing has been deferred yet");
    assert_eq!([code_for(&site, "anna"), code_for(&site, "ben")], [450, 450]);
    assert!(is_alarmed(&site));
    wait_for("the gauge", PATIENCE, || {
        site.cluster.figure(1, "ppsw_push_grace_remaining_seconds", "").filter(|left| *left > 0.0)
    });
    // A later change must not hide which one is to blame.
    site.edit("tables/blocked", "spammer", "scammer");
    site.push();
    assert_eq!([code_for(&site, "anna"), code_for(&site, "ben")], [450, 450]);
    assert!(
        site.cluster
            .ctl(&["status"])
            .1
            .contains(&format!("`ppswctl tables rollback {good} --reason"))
    );

    site.run(&["tables", "rollback", &good, "--reason", "a mistake"]);
    assert!(!is_alarmed(&site));
    assert_eq!(code_for(&site, "anna"), 250);
}

#[test]
fn lost_users_raise_the_alarm_although_each_node_sees_only_one() {
    let site = Site::new(Cluster::start_with(&["--nodes", "3"]), &Servers::start());
    let offer = |node, user| Mail::from_outside(user).offer(site.cluster.node(node).mx).code;
    site.write("tables/stores", "");
    site.push();
    assert_eq!([offer(1, "anna"), offer(2, "anna")], [450, 450]);
    assert!(!is_alarmed(&site));
    assert_eq!(offer(3, "ben"), 450);
    assert!(is_alarmed(&site));
    let left = |node| site.cluster.figure(node, "ppsw_push_grace_remaining_seconds", "");
    wait_for("the gauge", PATIENCE, || (1..=3).filter_map(left).find(|left| *left > 0.0));
}

#[test]
fn repaired_table_brings_back_the_same_people_despite_other_changes() {
    let (site, servers) = start();
    site.run(&["suspend", "*", "--reason", "to fill the queue"]);
    let mail = Mail::from_outside("anna");
    let reply = site.offer(&mail);
    for (old, new) in [("anna", "# anna"), ("ben", "benjamin"), ("# anna", "anna")] {
        site.edit("tables/stores", old, new);
        site.set("stores");
    }
    site.run(&["resume", "*"]);
    assert_eq!(site.fate(&servers, &mail, reply), Fate::Delivered);
}

#[test]
fn user_who_returns_after_a_confirmation_is_a_new_person() {
    let (site, servers) = start();
    site.run(&["suspend", "*", "--reason", "to fill the queue"]);
    site.offer(&Mail::from_outside("anna"));
    site.edit("tables/stores", "anna", "# anna");
    site.set("stores");
    site.confirm();
    site.write_correct_files(&servers);
    site.set("stores");
    site.run(&["resume", "*"]);
    wait_for("withheld mail", PATIENCE, || {
        queue(&site.cluster)[0].last_error.contains("passed to another person").then_some(())
    });
}

#[test]
fn queue_shows_why_mail_does_not_bounce_and_until_when() {
    let (site, servers) = start();
    site.edit(
        "tables/stores",
        &servers.store.address.to_string(),
        &servers.wrong.address.to_string(),
    );
    site.set("stores");
    let mail = Mail::from_outside("anna");
    let reply = site.offer(&mail);
    let explanation = "because the change of the table stores may be the cause: ";
    wait_for("the deferral", PATIENCE, || {
        mainlog(&site.cluster).contains(explanation).then_some(())
    });
    let shown = site.run(&["queue", "show", reply.text.rsplit_once("id=").unwrap().1]);
    assert!(
        shown.contains("because a change of the configuration is in its grace period"),
        "{shown}"
    );
    assert!(shown.contains("No such user here"), "{shown}");

    // The correction wakes the mail, which would otherwise wait for a quarter of an hour.
    site.run(&["tables", "reset", "stores"]);
    assert_eq!(site.fate(&servers, &mail, reply), Fate::Delivered);
}

#[test]
fn shorter_retry_rule_expires_nothing_until_it_is_confirmed() {
    let (site, servers) = start();
    site.edit("policy.kdl", &servers.provider.address.to_string(), "127.0.0.1:1");
    site.cluster.apply_config();
    let mail = Mail::new(INSIDE, "anna@example.edu", "friend@far.example");
    let reply = site.offer(&mail);
    site.write("policy.kdl", &(site.read("policy.kdl") + "retry { rule \"F,2s,1s\"; }\n"));
    site.push();
    sleep(Duration::from_secs(3));
    wait_for("the protection", PATIENCE, || {
        // A retry ends the pause, and the error is then the host's for a while, so it comes last.
        if queue(&site.cluster)[0].last_error.starts_with("no bounce before") {
            return Some(());
        }
        site.cluster.ctl(&["queue", "retry", "--all"]);
        None
    });
    site.confirm();
    assert_eq!(site.fate(&servers, &mail, reply), Fate::Failed);
}

#[test]
fn lower_size_limit_is_announced_only_when_it_is_confirmed() {
    let (site, _servers) = start();
    let replies = |size: u32| {
        let mut client = Client::connect(site.cluster.node(1).mx).unwrap();
        let offered = client.ehlo().unwrap().text;
        let reply = client.command(&format!("MAIL FROM:<a@far.example> SIZE={size}")).unwrap();
        (offered.contains("SIZE 512000"), reply.code)
    };
    site.edit("policy.kdl", "500K", "1K");
    site.push();
    assert_eq!([replies(2_000), replies(600_000)], [(true, 452), (true, 552)]);
    assert_eq!(code_for(&site, "anna"), 452);
    site.confirm();
    assert_eq!(replies(2_000), (false, 552));
}

#[test]
fn milter_that_newly_applies_to_a_client_only_defers() {
    let (site, _servers) = start();
    let milter = Milter::start();
    milter.follow(&Script { answers: vec![(b'R', "", vec![b"r"])], ..Script::default() });
    let filters =
        format!("filters {{ milter \"picky\" server=\"{}\"; }}\nrouters {{", milter.address);
    site.edit("policy.kdl", "routers {", &filters);
    let exemption = "accept hosts=\"+inside\";";
    site.edit("policy.kdl", "data {", &format!("data {{ {exemption} require passes=\"picky\";"));
    site.push();
    site.confirm();
    site.edit("policy.kdl", exemption, "");
    site.push();
    let classes = [INSIDE, OUTSIDE].map(|client| {
        site.offer(&Mail::new(client, "a@far.example", "ben@example.edu")).code / 100
    });
    assert_eq!(classes, [4, 5]);
}

#[test]
fn deferred_connection_is_closed_with_421() {
    let (site, _servers) = start();
    site.edit("policy.kdl", "192.0.2.1", &OUTSIDE.to_string());
    site.push();
    let refusal = Client::connect_from(OUTSIDE.into(), site.cluster.node(1).mx).err().unwrap();
    assert!(refusal.to_string().contains("421"), "{refusal}");
}
