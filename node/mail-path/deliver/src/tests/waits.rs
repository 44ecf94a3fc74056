//! Each address waits for its own reason, and commands hold. `model.rs` mixes these situations at random.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use ppsw_base::{Envelope, Origin, Reason, Recipient, Status};
use ppsw_interface::{ActiveRules, Locks, Verb, parts::Deliveries as _};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::RouteResult;
use ppsw_proto::control::{QueueVerb, UserLock};
use ppsw_spool::queue::{
    AddressOutcome, AddressStatus, AttemptOutcome, FinalAddress, MessageState, WAITS_VERSION,
};

use super::{
    fake::{Table, id, target},
    standing::{order, stand, suspend},
    world::{CLOSED, Seen, Site, ip, pass, routes, via},
};

pub(super) const FULL: &str = "452 4.2.2 Mailbox full";
const SENDER: &str = "s@s.example";
const MINUTE: Duration = Duration::from_secs(60);

/// The hosts, each with the addresses `0@NAME` to `99@NAME`.
const DOMAINS: [&str; 3] = ["near", "far", "paced"];
const NEAR: u32 = 0;
const FAR: u32 = 1;

/// Returns routes with the alias `team@own` and the list `list@own` for these members.
pub(super) fn table(members: &[&str]) -> Table {
    let mut all = Vec::new();
    for (host, domain) in (0..).zip(DOMAINS) {
        let mut there = via(&[(domain, &[ip(host)])]);
        there.client.max_recipients = 1;
        all.extend((0..100).map(|user| (format!("{user}@{domain}"), there.clone())));
    }
    let mut table = routes(r#"destination "paced" hosts="paced" rate="1/7s""#, all);
    let alias = members.iter().flat_map(|member| table.routes[*member].clone()).collect();
    table.routes.insert("team@own".to_owned(), alias);
    let list = RouteResult::Expand(members.iter().map(|member| (*member).to_owned()).collect());
    table.routes.insert("list@own".to_owned(), vec![target("list@own", list)]);
    table
}

/// Refuses `0@near` with a reply, until a time.
fn refusing(reply: &'static str, seconds: u64) -> impl FnMut(Step, &Seen) -> Option<String> {
    move |step, seen| {
        let refuses = step == Step::Rcpt && seen.recipient() == "0@near";
        (refuses && seen.at.as_secs() < seconds).then(|| reply.to_owned())
    }
}

pub(super) fn arrived(site: &Site) -> Vec<String> {
    site.delivered().into_iter().flat_map(|seen| seen.recipients).collect()
}

fn has_arrived(site: &Site, address: &str) -> bool {
    arrived(site).iter().any(|to| to == address)
}

#[tokio::test(start_paused = true)]
async fn quick_retry_does_not_wait_for_the_slot_of_another_recipient() {
    let site = Site::new(table(&[]), refusing("421 4.7.0 Try again later", 1));
    for _ in 0..10 {
        site.send(SENDER, &["1@paced"], "");
    }
    site.send(SENDER, &["0@near", "0@paced"], "");
    pass(15.0).await;
    assert!(has_arrived(&site, "0@near") && !has_arrived(&site, "0@paced"));
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_keeps_its_retry_time_while_other_members_take_their_turns() {
    let members = ["0@near", "0@paced", "1@paced", "2@paced", "3@paced"];
    let site = Site::new(table(&members), refusing(FULL, 60));
    site.send(SENDER, &["team@own"], "");
    pass(120.0).await;
    assert_eq!((site.refusals(), arrived(&site).len()), (1, 4));
    pass(800.0).await;
    assert!(site.setting.queue.is_empty() && has_arrived(&site, "0@near"));
}

#[tokio::test(start_paused = true)]
async fn deferred_member_is_retried_while_a_list_is_being_sent() {
    let paced = Vec::from_iter((0..30).map(|user| format!("{user}@paced")));
    let members = Vec::from_iter(paced.iter().map(String::as_str).chain(["0@near", "0@far"]));
    let table = Table { retry: Some("F,1h,10s".parse().unwrap()), ..table(&members) };
    let site = Site::new(table, refusing(FULL, 15));
    site.world.slow_down(ip(FAR), Step::Rcpt, 4 * MINUTE);
    site.send(SENDER, &["list@own"], "");
    pass(25.0).await;
    assert!(has_arrived(&site, "0@near") && site.refusals() == 2, "{}", site.refusals());
    pass(300.0).await;
    assert!(site.setting.queue.is_empty() && arrived(&site).len() == members.len());
}

#[tokio::test(start_paused = true)]
async fn resume_wakes_only_the_suspended_member_of_an_alias() {
    let site = Site::new(table(&["0@far", "0@near"]), refusing(FULL, 1));
    stand(&site.setting, &[suspend(1, "far")]);
    site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    stand(&site.setting, &[]);
    pass(3.0).await;
    assert_eq!(arrived(&site), ["0@far"]);
}

#[tokio::test(start_paused = true)]
async fn unlock_retries_the_deferred_mail_of_that_user_only() {
    let site = Site::new(table(&[]), refusing(FULL, 1));
    let setting = &site.setting;
    let [of_anna, of_ben] = [(1, "Anna"), (2, "ben")].map(|(number, user)| {
        let envelope = Envelope {
            sender: SENDER.to_owned(),
            recipients: vec![Recipient { address: "0@near".to_owned(), ..Recipient::default() }],
            received: setting.clock_now(),
            origin: Origin { authenticated: user.to_owned(), ..Origin::default() },
            ..Envelope::default()
        };
        setting.put_envelope(number, envelope)
    });
    pass(5.0).await;
    let locks = Locks::new(vec![UserLock { user: "anna".to_owned(), ..UserLock::default() }]);
    *setting.active_rules.lock().unwrap() = Arc::new(ActiveRules::default().with_locks(locks));
    pass(3.0).await;
    assert!(arrived(&site).is_empty());
    stand(setting, &[]);
    pass(3.0).await;
    assert!(setting.queue.get(of_anna).is_none() && setting.queue.get(of_ben).is_some());
}

#[tokio::test(start_paused = true)]
async fn retry_counts_during_the_transaction_of_another_recipient_and_during_its_own() {
    for slow in [FAR, NEAR] {
        let site = Site::new(table(&[]), refusing(FULL, 1));
        site.world.slow_down(ip(slow), Step::Rcpt, MINUTE);
        let number = site.send(SENDER, &["0@near", "0@far"], "");
        pass(5.0).await;
        site.operate(number, Verb::Retry).await.unwrap();
        pass(if slow == FAR { 2.0 } else { 120.0 }).await;
        assert!(has_arrived(&site, "0@near"), "{slow}");
    }
}

#[tokio::test(start_paused = true)]
async fn wake_up_that_is_already_on_its_way_does_not_end_a_hold() {
    for version in [WAITS_VERSION, WAITS_VERSION - 1] {
        let site = Site::new(table(&[]), refusing(FULL, 1));
        let setting = &site.setting;
        setting.group.entry_version.store(version, Ordering::SeqCst);
        let number = site.send(SENDER, &["0@near"], "");
        pass(5.0).await;
        site.operate(number, Verb::Hold).await.unwrap();
        let address = [FinalAddress::others(0)];
        setting.queue.wake(id(number), &address, setting.clock_now(), MINUTE).await.unwrap();
        pass(5.0).await;
        assert_eq!(setting.queue.get(id(number)).unwrap().state, MessageState::Held);
    }
}

#[tokio::test(start_paused = true)]
async fn rules_stop_a_list_that_is_being_sent() {
    let members = Vec::from_iter((0..100).map(|user| format!("{user}@far")));
    let members = Vec::from_iter(members.iter().map(String::as_str));
    for rule in [order(1, QueueVerb::Hold, "far"), suspend(1, "far")] {
        for delay in [0.0, 2.5] {
            let site = Site::new(table(&members), |_, _| None);
            site.world.slow_down(ip(FAR), Step::Data, Duration::from_secs(1));
            site.send(SENDER, &["list@own"], "");
            if delay > 0.0 {
                pass(delay).await;
                assert!(!site.setting.deliverer.unanswered(None).is_empty());
            }
            stand(&site.setting, std::slice::from_ref(&rule));
            let before = arrived(&site).len();
            pass(30.0).await;
            assert!(before < 50 && arrived(&site).len() == before, "{rule:?} after {delay} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn chain_of_standing_redirects_is_followed_and_a_loop_holds_the_message() {
    let site = Site::new(table(&[]), |_, _| None);
    let mut rules = Vec::new();
    for (number, from, to) in [(1, "near", "0@far"), (2, "far", "0@paced"), (3, "paced", "0@near")]
    {
        let mut rule = order(number, QueueVerb::Redirect, from);
        to.clone_into(&mut rule.order.as_mut().unwrap().to);
        rules.push(rule);
    }
    stand(&site.setting, &rules[..2]);
    site.send(SENDER, &["1@near"], "");
    pass(2.0).await;
    stand(&site.setting, &rules);
    let number = site.send(SENDER, &["1@near"], "");
    pass(2.0).await;
    assert_eq!(arrived(&site), ["0@paced"]);
    assert_eq!(site.setting.queue.get(id(number)).unwrap().state, MessageState::Held);
}

#[tokio::test(start_paused = true)]
async fn standing_redirect_reaches_all_members_of_a_long_list() {
    let members = (0..250).map(|user| format!("{user}@far")).chain(["1@near".to_owned()]).collect();
    let mut table = table(&[]);
    table
        .routes
        .insert("list@own".to_owned(), vec![target("list@own", RouteResult::Expand(members))]);
    let site = Site::new(table, |_, _| None);
    let mut rule = order(1, QueueVerb::Redirect, "far");
    "0@near".clone_into(&mut rule.order.as_mut().unwrap().to);
    stand(&site.setting, &[rule]);
    site.send(SENDER, &["list@own"], "");
    pass(5.0).await;
    assert!(site.setting.queue.is_empty() && arrived(&site).len() == 2);
    assert!(has_arrived(&site, "0@near") && has_arrived(&site, "1@near"));
}

#[tokio::test(start_paused = true)]
async fn redirect_to_an_address_that_was_dropped_or_has_failed_is_tried() {
    for reply in [FULL, "550 5.1.1 Unknown"] {
        let site = Site::new(table(&[]), refusing(reply, 1));
        stand(&site.setting, &[suspend(1, "far")]);
        let number = site.send(SENDER, &["0@near", "0@far"], "");
        pass(5.0).await;
        if reply == FULL {
            site.operate_on(number, 0, Verb::Drop).await.unwrap();
        }
        site.operate_on(number, 1, Verb::Redirect { to: "0@near".to_owned() }).await.unwrap();
        site.operate_on(number, 1, Verb::Retry).await.unwrap();
        pass(2.0).await;
        assert_eq!(arrived(&site), ["0@near"], "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_leaves_an_alias_stops_waiting() {
    let mut table = table(&["0@near", "1@near", "2@near"]);
    table.moved_routes.insert("team@own".to_owned(), table.routes["team@own"][1..].to_vec());
    let has_moved = Arc::clone(&table.moved);
    let site = Site::new(table, |step, _| (step == Step::Rcpt).then(|| FULL.to_owned()));
    let number = site.send(SENDER, &["team@own"], "");
    pass(5.0).await;
    has_moved.store(true, Ordering::SeqCst);
    pass(1_000.0).await;
    let message = site.setting.queue.get(id(number)).unwrap();
    assert_eq!(Vec::from_iter(message.recipients[0].waits.keys()), ["1@near", "2@near"]);
    assert!(site.refusals() == 5 && message.recipients[0].next_due > site.setting.clock_now());
}

#[tokio::test(start_paused = true)]
async fn mail_follows_a_host_that_an_earlier_leader_could_not_reach() {
    let site = Site::new(table(&[]), |_, seen| (seen.at.as_secs() < 20).then(|| CLOSED.to_owned()));
    let setting = &site.setting;
    let message = id(site.send(SENDER, &["0@far", "1@far"], ""));
    let verdict = AddressStatus::Deferred { next_due: setting.clock_now().plus(15 * MINUTE) };
    let attempts = &setting.queue.get(message).unwrap().recipients;
    let mut results = Vec::new();
    // The second address may have the message already, so it keeps its retry time.
    let status = Status::BAD_CONNECTION;
    for (number, reason) in [(0, Reason::Unreached { status }), (1, Reason::Local { status })] {
        let attempt = &attempts[number as usize];
        results.push(AddressOutcome::of_recipient(
            number,
            attempt,
            verdict.clone(),
            String::new(),
            reason,
        ));
    }
    setting.group.record(&AttemptOutcome { message, results, ..AttemptOutcome::default() });
    // After a crash, the messages that were in flight are suspects, and these take turns after a second one.
    for _ in 0..2 {
        let suspects = vec![id(1), message];
        setting.deliverer.dispatcher.containment.suspects.inherit(suspects, &*setting.clock);
    }
    pass(19.0).await;
    assert_eq!(setting.outcomes().len(), 1, "probes are no attempts");
    pass(10.0).await;
    assert_eq!(arrived(&site), ["0@far"]);
}

#[tokio::test(start_paused = true)]
async fn handover_need_not_wait_for_a_slow_answer_and_causes_no_copy() {
    let site = Site::new(table(&[]), |_, _| None);
    let setting = &site.setting;
    site.world.slow_down(ip(FAR), Step::Data, 9 * MINUTE);
    let message = id(site.send(SENDER, &["0@far"], ""));
    pass(1.0).await;
    setting.queue.quiesce();
    pass(5.0).await;
    assert_eq!(setting.deliverer.attempts_before_handover(1), 1);
    for _ in 0..8 {
        pass(60.0).await;
        assert!(
            site.operate(message.counter, Verb::Retry)
                .await
                .unwrap_err()
                .contains("waiting for the answer")
        );
        setting.queue.release(message, Some(setting.clock_now()), MINUTE).await.unwrap();
        assert_eq!(setting.deliverer.attempts_before_handover(1), 0);
        assert_eq!(setting.deliverer.unanswered(None)[0].message, message);
        let parked = &setting.queue.get(message).unwrap().recipients[0];
        // Should the node be stopped now, the next leader takes over within half a minute.
        let left = parked.next_due.since(setting.clock_now());
        assert!((15..=30).contains(&left.as_secs()), "{left:?}");
        assert_eq!(parked.attempts, 1);
    }
    pass(60.0).await;
    assert!(setting.queue.is_empty() && setting.deliverer.attempts_in_flight(1) == 0);
    assert_eq!(arrived(&site), ["0@far"]);
}

#[tokio::test(start_paused = true)]
async fn redirection_to_a_parked_address_waits_for_its_answer() {
    for (first, to, is_taken, expected) in [
        ("0@far", "0@far", true, None),
        ("team@own", "0@far", true, None),
        ("0@far", "0@far", false, Some("0@far")),
        ("0@far", "1@far", true, Some("1@far")),
    ] {
        let site = Site::new(table(&["0@far"]), |_, _| None);
        let setting = &site.setting;
        let number = site.send("", &[first, "0@near"], "");
        let message = id(number);
        let recipients = setting.queue.get(message).unwrap().recipients.clone();
        let result = |number: u32, verdict, reason| {
            let entry = &recipients[number as usize];
            AddressOutcome::of_recipient(number, entry, verdict, String::new(), reason)
        };
        let until = |time| AddressStatus::Deferred { next_due: setting.clock_now().plus(time) };
        // The former leader has sent the message to the first recipient.
        let results = vec![
            result(0, until(5 * MINUTE), Reason::Unanswered),
            result(1, until(MINUTE), Reason::Other),
        ];
        setting.group.record(&AttemptOutcome { message, results, ..AttemptOutcome::default() });
        site.operate_on(number, 1, Verb::Redirect { to: to.to_owned() }).await.unwrap();
        pass(120.0).await;
        assert_eq!(has_arrived(&site, to), to != "0@far", "{first} {to}");

        let verdict = if is_taken { AddressStatus::Delivered } else { AddressStatus::Failed };
        let answer = result(0, verdict, Reason::Other);
        let results = vec![AddressOutcome { address: "0@far".to_owned(), ..answer }];
        let outcome = AttemptOutcome { message, results, finished: vec![0], ..<_>::default() };
        setting.group.record(&outcome);
        pass(3_600.0).await;
        assert_eq!(arrived(&site), expected.as_slice(), "{first} {to}");
        assert!(setting.queue.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn bounce_for_a_parked_address_is_logged_only_if_it_is_sent() {
    for is_dropped in [true, false] {
        let refusal = || "550 5.1.1 Unknown".to_owned();
        let site = Site::new(table(&[]), move |step, _| (step == Step::Data).then(refusal));
        let setting = &site.setting;
        site.world.slow_down(ip(FAR), Step::Data, MINUTE);
        let message = id(site.send(SENDER, &["0@far"], ""));
        pass(1.0).await;
        setting.queue.quiesce();
        pass(20.0).await;
        if is_dropped {
            let finished = vec![0];
            setting.group.record(&AttemptOutcome { message, finished, ..<_>::default() });
        }
        pass(60.0).await;
        // The log is written in order, so this line shows that it has all earlier ones.
        let last = id(1);
        setting.deliverer.dispatcher.context.deps.log.completed(last, MINUTE);
        while !setting.mainlog().contains(&format!("{last} Completed")) {
            std::thread::yield_now();
        }
        let log = setting.mainlog();
        assert!(log.contains("** 0@far"), "{log}");
        assert_eq!(log.contains("<= <>"), !is_dropped, "{log}");
        assert_eq!(setting.queue.is_empty(), is_dropped);
    }
}

#[tokio::test(start_paused = true)]
async fn deferral_of_a_parked_address_follows_the_retry_rule() {
    let site = Site::new(table(&[]), |step, _| (step == Step::Data).then(|| FULL.to_owned()));
    let setting = &site.setting;
    site.world.slow_down(ip(FAR), Step::Data, MINUTE);
    let message = id(site.send(SENDER, &["0@far"], ""));
    pass(1.0).await;
    setting.queue.quiesce();
    pass(61.0).await;
    let deferred = &setting.queue.get(message).unwrap().recipients[0];
    assert!(deferred.next_due > setting.clock_now().plus(MINUTE), "{deferred:?}");
    assert_eq!(deferred.attempts, 1);
}

#[tokio::test(start_paused = true)]
async fn older_nodes_get_no_new_entries_and_no_address_is_tried_in_a_loop() {
    let site = Site::new(table(&["0@near", "0@far"]), |step, _| {
        (step == Step::Rcpt).then(|| FULL.to_owned())
    });
    site.setting.group.entry_version.store(WAITS_VERSION - 1, Ordering::SeqCst);
    site.world.slow_down(ip(FAR), Step::Rcpt, MINUTE);
    site.send(SENDER, &["team@own"], "");
    pass(600.0).await;
    assert_eq!(site.refusals(), 2);
    for outcome in site.setting.outcomes() {
        assert!(outcome.obsolete.is_empty());
        assert!(outcome.results.iter().all(|it| it.began.is_none() && !it.has_siblings));
    }
}
