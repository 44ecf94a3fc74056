//! Orders and reports concern the final address that waits, and spare the others behind its alias.

use std::sync::atomic::Ordering;

use ppsw_base::Quarantine;
use ppsw_interface::{QueueAction, Verb};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::RouteResult;
use ppsw_proto::control::QueueVerb;
use ppsw_spool::queue::{MessageState, Selected};
use ppsw_sys::limits::OPERATE_TIMEOUT;

use super::{
    fake::{deliver_to, id, target},
    standing::{order, stand},
    waits::{FULL, arrived, table},
    world::{CLOSED, HUNG, SILENT, SLOW, Seen, Site, ip, pass, routes, via},
};

const SENDER: &str = "9@far";
const BOTH: [&str; 2] = ["0@near", "0@far"];

/// Defers everybody except the sender.
fn full(step: Step, seen: &Seen) -> Option<String> {
    (step == Step::Rcpt && seen.recipient() != SENDER).then(|| FULL.to_owned())
}

/// Returns the members of a message, with `!` after those that an operator holds.
fn members(site: &Site, number: u64) -> Vec<String> {
    let Some(message) = site.setting.queue.get(id(number)) else { return Vec::new() };
    let members = message.members().map(|member| {
        let mark = if message.is_held_by_operator(&member) { "!" } else { "" };
        format!("{}{mark}", member.address())
    });
    members.collect()
}

async fn operate(site: &Site, number: u64, member: &str, verb: Verb) -> Result<(), String> {
    let action = QueueAction { verb, by: "test".into(), reason: String::new() };
    let selected = [Selected { recipient: 0, members: Some(vec![member.to_owned()]) }];
    site.setting.deliverer.operate_on(&site.setting.queue, id(number), &selected, &action).await
}

fn reports(site: &Site) -> Vec<String> {
    let reports = site.delivered().into_iter().filter(|seen| seen.sender.is_empty());
    reports.map(|seen| seen.content).collect()
}

#[tokio::test(start_paused = true)]
async fn standing_rule_for_one_domain_spares_the_other_members() {
    for recipient in ["team@own", "list@own"] {
        for (verb, left) in [(QueueVerb::Hold, vec!["0@far!"]), (QueueVerb::Drop, vec![])] {
            let site = Site::new(table(&BOTH), |_, _| None);
            stand(&site.setting, &[order(1, verb, "far")]);
            let number = site.send(SENDER, &[recipient], "");
            pass(5.0).await;
            assert_eq!(arrived(&site), ["0@near"], "{recipient}");
            assert_eq!(members(&site, number), left, "{recipient}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_rule_reaches_mail_that_is_not_due() {
    let site = Site::new(table(&BOTH), full);
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    stand(&site.setting, &[order(1, QueueVerb::Hold, "far")]);
    pass(3.0).await;
    stand(&site.setting, &[]);
    assert_eq!(members(&site, number), ["0@far!", "0@near"]);
    assert_eq!(site.refusals(), 2, "the other member keeps its retry time");

    site.world.judge_by(|_, _| None);
    pass(7_200.0).await;
    assert_eq!(arrived(&site), ["0@near"]);
    assert_eq!(site.setting.queue.get(id(number)).unwrap().state, MessageState::Held);
    operate(&site, number, "0@far", Verb::Release).await.unwrap();
    pass(2.0).await;
    assert_eq!(arrived(&site), BOTH);
}

#[tokio::test(start_paused = true)]
async fn new_rule_stops_the_first_transaction_of_a_member() {
    let site = Site::new(table(&["0@far"]), |_, _| None);
    site.world.slow_down(ip(1), Step::Rcpt, std::time::Duration::from_secs(20));
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    stand(&site.setting, &[order(1, QueueVerb::Hold, "far")]);
    pass(60.0).await;
    assert!(arrived(&site).is_empty());
    assert_eq!(members(&site, number), ["0@far!"]);
}

#[tokio::test(start_paused = true)]
async fn member_stays_held_while_its_alias_cannot_be_resolved() {
    let mut table = table(&BOTH);
    let unknown = target("team@own", RouteResult::Defer("4.3.0 no table".to_owned()));
    table.moved_routes.insert("team@own".to_owned(), vec![unknown]);
    let is_unknown = table.moved.clone();
    let site = Site::new(table, full);
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    operate(&site, number, "0@far", Verb::Hold).await.unwrap();
    is_unknown.store(true, Ordering::SeqCst);
    pass(1_000.0).await;
    is_unknown.store(false, Ordering::SeqCst);
    site.world.judge_by(|_, _| None);
    pass(7_200.0).await;
    assert_eq!(arrived(&site), ["0@near"]);
    assert_eq!(members(&site, number), ["0@far!"]);
}

#[tokio::test(start_paused = true)]
async fn change_of_an_alias_ends_no_hold() {
    for (new, left) in
        [(&["0@near"][..], &["0@far!"][..]), (&["0@near", "1@far"], &["0@far!", "1@far!"])]
    {
        let mut table = table(&BOTH);
        let targets = new.iter().flat_map(|member| table.routes[*member].clone()).collect();
        table.moved_routes.insert("team@own".to_owned(), targets);
        let has_changed = table.moved.clone();
        let site = Site::new(table, full);
        let number = site.send(SENDER, &["team@own"], "");
        pass(5.0).await;
        operate(&site, number, "0@far", Verb::Hold).await.unwrap();
        has_changed.store(true, Ordering::SeqCst);
        site.world.judge_by(|_, _| None);
        pass(7_200.0).await;
        assert_eq!(arrived(&site), ["0@near"]);
        assert_eq!(members(&site, number), left);

        site.operate(number, Verb::Release).await.unwrap();
        pass(2.0).await;
        assert_eq!(arrived(&site), new);
        assert!(site.setting.queue.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn redirected_member_keeps_its_owner_for_reports() {
    let mut table = table(&BOTH);
    table.routes.get_mut("team@own").unwrap()[1].errors_to = Some("8@far".to_owned());
    let site = Site::new(table, full);
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    operate(&site, number, "0@far", Verb::Redirect { to: "no@route".to_owned() }).await.unwrap();
    site.world.judge_by(|_, _| None);
    pass(7_200.0).await;
    let mut arrived = arrived(&site);
    arrived.sort();
    assert_eq!(arrived, ["0@near", "8@far"]);
}

#[tokio::test(start_paused = true)]
async fn one_member_is_redirected_or_bounced() {
    let redirect = Verb::Redirect { to: "5@far".to_owned() };
    for (verb, expected) in [(redirect, ["0@near", "5@far"]), (Verb::Bounce, ["0@near", SENDER])] {
        let site = Site::new(table(&BOTH), full);
        let number = site.send(SENDER, &["team@own"], "");
        pass(5.0).await;
        operate(&site, number, "0@far", verb).await.unwrap();
        site.world.judge_by(|_, _| None);
        pass(7_200.0).await;
        let mut arrived = arrived(&site);
        arrived.sort();
        assert_eq!(arrived, expected);
        assert!(site.setting.queue.is_empty());
        assert!(reports(&site).iter().all(|it| it.contains("5.2.4") && !it.contains("0@far")));
    }
}

#[tokio::test(start_paused = true)]
async fn bounced_blind_copy_is_not_reported() {
    let mut table = table(&BOTH);
    table.routes.get_mut("team@own").unwrap()[1].is_blind = true;
    let site = Site::new(table, full);
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    operate(&site, number, "0@far", Verb::Bounce).await.unwrap();
    pass(5.0).await;
    assert_eq!(members(&site, number), ["0@near"]);
    assert!(reports(&site).is_empty());
}

#[tokio::test(start_paused = true)]
async fn member_that_waits_for_a_slot_is_shown() {
    let site = Site::new(table(&["0@paced"]), |_, _| None);
    let numbers = Vec::from_iter((0..5).map(|_| site.send(SENDER, &["team@own"], "")));
    pass(3.0).await;
    assert_eq!(members(&site, numbers[4]), ["0@paced"]);
    pass(40.0).await;
    assert_eq!(arrived(&site).len(), 5);
}

#[tokio::test(start_paused = true)]
async fn only_an_operator_ends_an_operators_hold_on_spam() {
    let site = Site::new(table(&[]), full);
    let number = site.send(SENDER, &["0@near"], "");
    pass(5.0).await;
    let queue = &site.setting.queue;
    let spam = Quarantine { is_spam: true, ..Quarantine::default() };
    queue.judge(id(number), &spam, OPERATE_TIMEOUT).await.unwrap();
    site.operate(number, Verb::Hold).await.unwrap();
    assert!(queue.spam_for("0@near", 1).is_empty());
    let reject = Verb::Reject { explanation: String::new() };
    for verb in [Verb::ReleaseCopy, Verb::ReleaseQuarantined, Verb::DropQuarantined, reject] {
        assert!(site.operate(number, verb).await.unwrap_err().contains("an operator holds it"));
    }

    site.operate(number, Verb::ReleaseOneHold).await.unwrap();
    assert_eq!(queue.spam_for("0@near", 1), [id(number)]);
    site.operate(number, Verb::Hold).await.unwrap();
    site.world.judge_by(|_, _| None);
    site.operate(number, Verb::Release).await.unwrap();
    pass(2.0).await;
    assert_eq!(arrived(&site), ["0@near"]);
}

#[tokio::test(start_paused = true)]
async fn delay_warning_names_every_late_recipient() {
    let mut table = table(&[]);
    table.options.delay_warning = std::time::Duration::from_secs(600);
    let site = Site::new(table, full);
    site.world.slow_down(ip(1), Step::Rcpt, std::time::Duration::from_secs(60));
    site.send(SENDER, &BOTH, "");
    pass(3_600.0).await;
    let reports = reports(&site);
    let names = |address| reports[0].contains(&format!("Final-Recipient: rfc822; {address}"));
    assert!(reports.len() == 1 && BOTH.into_iter().all(names), "{reports:?}");
}

#[tokio::test(start_paused = true)]
async fn bounce_for_a_forwarded_address_gives_only_the_status() {
    let mut table = table(&["0@near"]);
    table.routes.get_mut("team@own").unwrap()[0].parents = vec!["team@own".to_owned()];
    let site = Site::new(table, |step, seen| {
        let is_refused = step == Step::Rcpt && seen.recipient() != SENDER;
        is_refused.then(|| "550 5.2.2 Welcome to BigProvider".to_owned())
    });
    site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    let report = reports(&site).concat();
    assert!(report.contains("5.2.2 The mailbox is full") && !report.contains("BigPro"), "{report}");
}

#[tokio::test(start_paused = true)]
async fn silent_host_does_not_delay_mail_for_its_twins() {
    for (greetings, seconds) in [
        ([SILENT, SILENT, "220 hello"], 4.0),
        ([HUNG, HUNG, "220 hello"], 15.0),
        // A slow host is not given up for a twin that is no better.
        ([SLOW, CLOSED, "421 busy"], 200.0),
        ([SLOW, "220 full", "220 full"], 400.0),
    ] {
        let mut there = via(&[("a", &[ip(0)]), ("b", &[ip(1)]), ("c", &[ip(2)])]);
        there.hosts.iter_mut().for_each(|host| host.preference = 10);
        let site = Site::new(routes("", [("0@far".to_owned(), there)]), move |step, seen| {
            let host = (0..3).position(|number| ip(number) == seen.host)?;
            match step {
                Step::Connect => Some(greetings[host].to_owned()),
                Step::Rcpt if greetings[host] == "220 full" => Some("451 4.3.0 Not now".to_owned()),
                _ => None,
            }
        });
        (0..12).for_each(|_| _ = site.send(SENDER, &["0@far"], ""));
        pass(seconds).await;
        assert_eq!(arrived(&site).len(), 12, "{greetings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn large_messages_leave_a_connection_for_small_ones() {
    let mut table = routes(r#"destination "far" hosts="far" connections=2"#, []);
    table.routes.insert("0@far".to_owned(), vec![deliver_to("0@far", &via(&[("far", &[ip(1)])]))]);
    let site = Site::new(table, |_, _| None);
    let padding = format!("X-Padding: {}\r\n", "x".repeat(900)).repeat(400);
    (0..4).for_each(|_| _ = site.send(SENDER, &["0@far"], &padding));
    pass(3.0).await;
    let small = site.send(SENDER, &["0@far"], "");
    pass(3.0).await;
    assert!(site.has_arrived(small));
    pass(200.0).await;
    assert_eq!(arrived(&site).len(), 5);
}
