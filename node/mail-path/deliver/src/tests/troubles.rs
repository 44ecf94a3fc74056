//! Single troubles of destinations, on a simulated clock.

use std::{collections::VecDeque, net::IpAddr, sync::atomic::Ordering, time::Duration};

use ppsw_base::Clock as _;
use ppsw_interface::{
    DestinationAction, Verb,
    parts::{Deliveries as _, Hints as _},
};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::{Destination, Target};

use super::{
    fake::{Table, deliver_to, id},
    world::{CLOSED, SILENT, Seen, Site, ip, pass, routes, via},
};
use crate::{
    RateSharing, attempt::loops::LoopGuard, scheduling::destinations::pools::UNPROVEN_MAX,
};

const SECOND: Duration = Duration::from_secs(1);

fn far() -> Destination {
    via(&[("mx.far", &[ip(1)])])
}

fn two_hosts() -> Destination {
    via(&[("first", &[ip(1)]), ("second", &[ip(2)])])
}

/// Routes `u0@far` to `u999@far`.
fn users(policy: &str, there: &Destination) -> Table {
    routes(policy, (0..1_000).map(|user| (format!("u{user}@far"), there.clone())))
}

fn reply(is_due: bool, text: &str) -> Option<String> {
    is_due.then(|| text.to_owned())
}

fn last_error(site: &Site, number: u64) -> String {
    site.setting.queue.get(id(number)).unwrap().recipients[0].last_error.clone()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn real_throttling_is_learned_whatever_the_reply_and_the_mail() {
    const RATE: usize = 20;
    const MESSAGES: usize = 1_000;
    for (at, text, senders) in [
        (Step::Mail, "421 4.7.28 Unusual rate of mail", 1),
        (Step::Data, "421 4.7.28 Unusual rate of mail", 50),
        (Step::Rcpt, "450 4.7.1 Rate limit exceeded", 1),
        (Step::Mail, "451 4.3.0 The moon is full", 50),
        (Step::Rcpt, "451 4.3.0 The moon is full", 1),
        (Step::Rcpt, "452 The moon is full", 4),
        (Step::Data, "421 The moon is full", 50),
    ] {
        let mut taken: VecDeque<Duration> = VecDeque::new();
        let site = Site::new(users("", &far()), move |step, seen| {
            taken.retain(|at| *at + SECOND > seen.at);
            let is_over = step == at && taken.len() >= RATE;
            taken.extend((step == at && !is_over).then_some(seen.at));
            reply(is_over, text)
        });
        (0..MESSAGES).for_each(|n| {
            _ = site.send(&format!("s{}@x", n % senders), &[&format!("u{n}@far")], "")
        });
        let allowed = (MESSAGES / RATE) as f64;
        pass(allowed / 0.7).await;
        let delivered = site.delivered();
        let refusals = site.refusals();
        let last = delivered.last().unwrap().at;
        println!(
            "{text} at {at:?}, {senders} senders: {} in {last:?}, {refusals} refused",
            delivered.len()
        );
        assert!(delivered.len() == MESSAGES && refusals < MESSAGES / 10, "{text}");
        assert!(site.setting.deliverer.finish(10 * SECOND).await);
    }
}

#[tokio::test(start_paused = true)]
async fn personal_message_that_meets_the_limit_of_a_newsletter_follows_soon() {
    let mut taken: VecDeque<Duration> = VecDeque::new();
    let site = Site::new(users("", &far()), move |step, seen| {
        taken.retain(|at| *at + SECOND > seen.at);
        let is_over = step == Step::Rcpt && taken.len() >= 2;
        taken.extend((step == Step::Rcpt && !is_over).then_some(seen.at));
        reply(is_over, "451 4.3.2 Easy there")
    });
    (0..40).for_each(|n| _ = site.send("news@x", &[&format!("u{n}@far")], ""));
    pass(0.3).await;
    let number = site.send("anna@x", &["u99@far"], "");
    pass(0.1).await;
    assert!(last_error(&site, number).contains("Easy there"));
    pass(40.0).await;
    assert!(site.has_arrived(number));
}

#[tokio::test(start_paused = true)]
async fn throttled_newsletter_or_list_delays_no_personal_mail() {
    for sender in ["news+N@x", "news-uN=far@x", "anna@x"] {
        let mut table = users("", &far());
        for n in (0..12).filter(|_| sender == "anna@x") {
            table.routes.get_mut(&format!("u{n}@far")).unwrap()[0].errors_to =
                Some("news@x".into());
        }
        let site = Site::new(table, |step, seen| {
            reply(step == Step::Mail && seen.sender.starts_with("news"), "421 4.7.28 Unusual rate")
        });
        for n in 0..12 {
            site.send(&sender.replace('N', &n.to_string()), &[&format!("u{n}@far")], "");
        }
        pass(80.0).await;
        (0..5).for_each(|_| _ = site.send("anna@x", &["u99@far"], ""));
        pass(2.0).await;
        assert_eq!(site.delivered().len(), 5, "{sender}");
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_a_colleague_forwards_or_resends_to_an_alias_is_in_no_loop() {
    for (recipients, added) in
        [(&["team@x", "u1@far"][..], ""), (&["team@x"], "Resent-From: u0@far\r\n")]
    {
        let mut table = users("", &far());
        let member = Target { parents: vec!["team@x".into()], ..deliver_to("u0@far", &far()) };
        table.routes.insert("team@x".into(), vec![member]);
        let site = Site::new(table, |_, _| None);
        site.send("s@x", recipients, "");
        pass(1.0).await;
        for is_loop in [false, true] {
            let content = site.delivered().pop().unwrap().content;
            let fields = content.split("Number: ").next().unwrap();
            let number = site.send("s@x", &["team@x"], &format!("{added}{fields}"));
            pass(1.0).await;
            assert_eq!(site.has_arrived(number), !is_loop, "{recipients:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn greylisting_in_unknown_words_delays_no_known_sender() {
    let site = Site::new(users("", &far()), |step, seen| {
        reply(step == Step::Rcpt && seen.sender != "known@x", "451 4.7.1 Who are you?")
    });
    for n in 0..300 {
        site.send(&format!("s{n}@x"), &[&format!("u{n}@far")], "");
        let known = (n % 50 == 49).then(|| site.send("known@x", &["u999@far"], ""));
        pass(if known.is_some() { 5.0 } else { 0.1 }).await;
        assert!(known.is_none_or(|number| site.has_arrived(number)), "after {n} messages");
    }
}

#[tokio::test(start_paused = true)]
async fn backup_host_of_one_domain_does_not_slow_the_provider() {
    let google = ("aspmx.l.google.com", &[ip(1)][..]);
    let clubs =
        (0..5).map(|n| (format!("u@club{n}"), via(&[google, (&format!("old{n}"), &[ip(2 + n)])])));
    let site =
        Site::new(routes("", clubs.chain([("u@far".to_owned(), via(&[google]))])), |step, seen| {
            reply(seen.host != ip(1) && step == Step::Mail, "421 4.7.28 Not active").or_else(|| {
                reply(step == Step::Rcpt && seen.recipient().contains("club"), "452 4.2.2 Full")
            })
        });
    for n in 0..50 {
        site.send("s@x", &[&format!("u@club{}", n % 5)], "");
        pass(0.2).await;
    }
    (0..30).for_each(|_| _ = site.send("s@x", &["u@far"], ""));
    pass(1.0).await;
    assert_eq!(site.delivered().len(), 30);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn slowdown_spares_a_node_with_another_address() {
    use ppsw_soft_state::broadcast::Topic as _;
    const OF_ADDRESS: &str = "421 4.7.28 Mail from your IP address is rate limited";
    const OF_ALL: &str = "421 4.7.28 Unusual rate";
    for (text, was_refused, is_slowed) in [
        (OF_ADDRESS, false, false),
        (OF_ADDRESS, true, false),
        (OF_ALL, false, false),
        (OF_ALL, true, true),
    ] {
        let first = Site::new(users("", &far()), move |step, _| reply(step == Step::Connect, text));
        let mut refuses = was_refused;
        let second =
            Site::new(users("", &far()), move |_, _| reply(std::mem::take(&mut refuses), text));
        let [one, two] = [(&first, 1), (&second, 2)].map(|(site, node)| RateSharing {
            queues: site.setting.deliverer.destinations().clone(),
            node,
            public_addresses: Vec::new(),
            is_alone: Box::new(|| true),
        });
        (0..5).for_each(|_| _ = first.send("s@x", &["u1@far"], ""));
        second.send("s@x", &["u1@far"], "");
        pass(30.0).await;
        one.snapshot().into_iter().for_each(|page| two.merge(page, second.setting.clock.now()));
        (0..10).for_each(|_| _ = second.send("s@x", &["u1@far"], ""));
        pass(4.0).await;
        assert_eq!(second.delivered().len() < 11, is_slowed, "{text}, {was_refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_a_wrong_clock_attempts_nothing_and_its_plans_are_corrected() {
    let mut is_full = true;
    let site = Site::new(users("", &far()), move |step, _| {
        reply(step == Step::Rcpt && std::mem::take(&mut is_full), "452 4.2.2 Mailbox is full")
    });
    let cluster = &site.setting.cluster;
    cluster.is_clock_wrong.store(true, Ordering::SeqCst);
    let number = site.send("s@x", &["u1@far"], "");
    pass(5.0).await;
    assert_eq!(site.refusals(), 0);
    cluster.is_clock_wrong.store(false, Ordering::SeqCst);
    pass(70.0).await;
    assert_eq!((site.refusals(), site.has_arrived(number)), (1, false));

    // Another member's clock is found to be wrong. Only mail that waits for too long is retried.
    cluster.clock_epoch.fetch_add(1, Ordering::SeqCst);
    pass(3.0).await;
    assert!(!site.has_arrived(number));
    let in_eight_hours = site.setting.clock.now().plus(8 * 3_600 * SECOND);
    site.setting.queue.release(id(number), Some(in_eight_hours), SECOND).await.unwrap();
    cluster.clock_epoch.fetch_add(1, Ordering::SeqCst);
    pass(3.0).await;
    assert!(site.has_arrived(number));
}

#[tokio::test(start_paused = true)]
async fn mail_of_a_node_that_stands_aside_does_not_bounce_elsewhere() {
    let site =
        Site::new(users("", &far()), |step, _| reply(step == Step::Mail, "550 5.7.23 SPF failed"));
    site.setting.cluster.stands_in.store(true, Ordering::SeqCst);
    let number = site.send("s@x", &["u1@far"], "");
    pass(5.0).await;
    assert!(last_error(&site, number).contains("SPF failed"));
    site.setting.cluster.stands_in.store(false, Ordering::SeqCst);
    site.operate(number, Verb::Retry).await.unwrap();
    pass(5.0).await;
    assert!(site.setting.queue.get(id(number)).is_none());
}

#[tokio::test(start_paused = true)]
async fn slowdown_reaches_nodes_with_the_same_address_but_not_our_own_domain_until_it_is_forgotten()
{
    use ppsw_soft_state::broadcast::Topic as _;
    let table = || {
        routes(
            "destination \"all\" hosts=\"mx.far\" connections=5",
            ["u@far", "u@own.example"].map(|to| (to.to_owned(), far())),
        )
    };
    let first =
        Site::new(table(), |step, _| reply(step == Step::Connect, "421 4.7.28 Unusual rate"));
    let second = Site::new(table(), |_, _| None);
    let [one, two] = [(&first, 1), (&second, 2)].map(|(site, node)| RateSharing {
        queues: site.setting.deliverer.destinations().clone(),
        node,
        public_addresses: vec!["192.0.2.1".to_owned()],
        is_alone: Box::new(|| true),
    });
    (0..5).for_each(|_| _ = first.send("s@x", &["u@far"], ""));
    pass(30.0).await;
    one.snapshot().into_iter().for_each(|page| two.merge(page, second.setting.clock.now()));
    for to in ["u@far", "u@own.example"].repeat(10) {
        second.send("s@x", &[to], "");
    }
    pass(0.5).await;
    let count = |to| second.delivered().iter().filter(|seen| seen.recipient() == to).count();
    assert_eq!((count("u@far"), count("u@own.example")), (1, 10));
    let forgotten =
        second.setting.deliverer.list_or_clear_hints("MX.far", DestinationAction::Forget);
    assert!(forgotten[0].reason.contains("4.7.28"), "{forgotten:?}");
    pass(0.5).await;
    assert_eq!(
        (count("u@far"), second.setting.deliverer.list_or_clear_hints("", DestinationAction::Show)),
        (10, vec![])
    );
}

#[tokio::test(start_paused = true)]
async fn limits_on_transactions_and_connections_cost_seconds() {
    let domains: Vec<String> = (0..12).map(|n| format!("u@firm{n}")).collect();
    let mut last = Duration::ZERO;
    let site =
        Site::new(routes("", domains.iter().map(|to| (to.clone(), far()))), move |step, seen| {
            let is_crowded = step == Step::Data && seen.at < last + Duration::from_millis(5);
            last = if step == Step::Data && !is_crowded { seen.at } else { last };
            reply(
                step == Step::Rcpt && seen.recipients.len() > 1,
                "451 4.3.0 Multiple destination domains per transaction",
            )
            .or_else(|| reply(is_crowded, "432 4.3.2 Concurrent connections limit exceeded"))
        });
    pass(0.1).await;
    site.send("s@x", &domains.iter().map(String::as_str).collect::<Vec<_>>(), "");
    pass(1.0).await;
    assert_eq!(site.delivered().len(), 12);
    (0..25).for_each(|_| _ = site.send("s@x", &["u@firm0"], ""));
    pass(30.0).await;
    assert_eq!(site.delivered().len(), 37);
}

#[tokio::test(start_paused = true)]
async fn waiting_mail_has_no_attempt_and_obeys_operators_and_new_routes() {
    let mut table = users("destination \"far\" hosts=\"mx.far\" rate=\"1/1h\"", &far());
    table
        .moved_routes
        .insert("u3@far".into(), vec![deliver_to("u3@far", &via(&[("mx.new", &[ip(2)])]))]);
    let moved = table.moved.clone();
    let site = Site::new(table, |_, _| None);
    let numbers = [0, 1, 2, 3, 4].map(|user| site.send("s@x", &[&format!("u{user}@far")], ""));
    pass(0.5).await;
    assert_eq!((site.delivered().len(), site.setting.deliverer.attempts_in_flight(1)), (1, 0));
    site.operate(numbers[1], Verb::Hold).await.unwrap();
    site.operate(numbers[2], Verb::Drop).await.unwrap();
    moved.store(true, Ordering::SeqCst);
    pass(1.5).await;
    assert!(site.has_arrived(numbers[3]));
    site.setting.later(3_600 * SECOND);
    pass(1.0).await;
    assert_eq!(
        site.delivered().iter().map(Seen::number).collect::<Vec<_>>(),
        [numbers[0], numbers[3], numbers[4]]
    );
}

#[tokio::test(start_paused = true)]
async fn message_is_neither_held_nor_returned_after_its_final_dot() {
    for verb in [Verb::Hold, Verb::Bounce] {
        let site = Site::new(users("", &far()), |_, _| None);
        let number = site.send("s@x", &["u0@far"], "");
        while !site.has_arrived(number) {
            pass(0.001).await;
        }
        assert_eq!(site.setting.deliverer.attempts_in_flight(1), 1);
        assert_eq!(site.operate(number, verb).await.unwrap_err(), "it is no longer in the queue");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_mail_is_reported_as_delayed_and_expires() {
    let mut table =
        users("destination \"far\" hosts=\"mx.far\" rate=\"1/1h\"\ndelay_warning \"20m\"", &far());
    table.routes.insert("s@x".into(), vec![deliver_to("s@x", &via(&[("home", &[ip(2)])]))]);
    let site = Site::new(table, |_, _| None);
    (0..4).for_each(|_| _ = site.send("s@x", &["u0@far"], ""));
    pass(1.0).await;
    let reports =
        |action: &str| site.delivered().iter().filter(|seen| seen.content.contains(action)).count();
    for (minutes, warnings, bounces) in [(15, 0, 0), (6, 3, 0), (11, 3, 0)] {
        site.setting.later(minutes * 60 * SECOND);
        pass(3.0).await;
        assert_eq!((reports("Action: delayed"), reports("Action: failed")), (warnings, bounces));
    }
    site.setting.later(5 * 86_400 * SECOND);
    pass(3.0).await;
    assert_eq!(
        (reports("Action: failed"), site.setting.queue.is_empty()),
        (2, true),
        "one has had its turn"
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_recipient_does_not_change_the_retry_time_of_another() {
    let mut table = users("destination \"far\" hosts=\"mx.far\" rate=\"1/1h\"", &far());
    table.routes.insert("u@grey".into(), vec![deliver_to("u@grey", &via(&[("grey", &[ip(2)])]))]);
    let site = Site::new(table, |step, seen| {
        reply(step == Step::Rcpt && seen.host == ip(2), "451 Greylisted")
    });
    site.send("s@x", &["u0@far"], "");
    let number = site.send("s@x", &["u1@far", "u@grey"], "");
    pass(20.0).await;
    for (minutes, refusals) in [(14, 1), (1, 2), (11, 2)] {
        site.setting.later(minutes * 60 * SECOND);
        pass(3.0).await;
        assert_eq!((site.refusals(), last_error(&site, number).as_str()), (refusals, ""));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dead_destinations_leave_connections_for_healthy_ones() {
    let count = UNPROVEN_MAX[0] as u32 + 100;
    let dead =
        (0..count).map(|n| (format!("u@dead{n}"), via(&[(&format!("dead{n}"), &[ip(10 + n)])])));
    let healthy =
        [("u@far".to_owned(), far()), ("u@own.example".to_owned(), via(&[("store", &[ip(2)])]))];
    let site =
        Site::new(routes("", dead.chain(healthy)), |_, seen| reply(seen.host >= ip(10), SILENT));
    site.send("s@x", &["u@far"], "");
    (0..count).for_each(|n| _ = site.send("s@x", &[&format!("u@dead{n}")], ""));
    pass(3.0).await;
    assert_eq!(site.setting.deliverer.attempts_in_flight(1), UNPROVEN_MAX[0]);
    let numbers = ["u@far", "u@own.example"].map(|to| site.send("s@x", &[to], ""));
    pass(1.0).await;
    assert!(numbers.iter().all(|number| site.has_arrived(*number)));
    pass(60.0).await;
    assert_eq!(site.setting.outcomes().len(), 3 + count as usize, "all have had their turn");
}

#[tokio::test(start_paused = true)]
async fn return_of_our_own_store_is_noticed_within_seconds() {
    let table = routes("", [("u@own.example".to_owned(), far())]);
    let site = Site::new(table, |_, seen| reply(seen.at < 200 * SECOND, CLOSED));
    let number = site.send("s@x", &["u@own.example"], "");
    pass(205.0).await;
    assert!(site.has_arrived(number));
    assert!((50..=100).contains(&site.refusals()), "{} probes", site.refusals());
}

#[tokio::test(start_paused = true)]
async fn mail_follows_when_its_host_is_back_unless_it_is_held() {
    let site = Site::new(users("", &far()), |_, seen| reply(seen.at < 20 * SECOND, CLOSED));
    let numbers: Vec<u64> =
        (0..50).map(|user| site.send("s@x", &[&format!("u{user}@far")], "")).collect();
    pass(10.0).await;
    assert!(last_error(&site, numbers[49]).contains("retry time not reached for host mx.far"));
    assert_eq!(
        site.setting.deliverer.list_or_clear_hints("far", DestinationAction::Show)[0].kind,
        "down"
    );
    site.operate(numbers[0], Verb::Hold).await.unwrap();
    pass(17.0).await;
    assert_eq!((site.delivered().len(), site.has_arrived(numbers[0])), (49, false));
    assert!(site.refusals() < 12, "{} probes", site.refusals());
}

#[tokio::test(start_paused = true)]
async fn next_host_is_tried_after_a_refusal_of_the_content() {
    for text in ["451 4.3.0 The scanner is down", "421 4.3.2 Shutting down"] {
        let site = Site::new(users("", &two_hosts()), move |step, seen| {
            reply(step == Step::Data && seen.host == ip(1), text)
        });
        site.send("s@x", &["u0@far"], "");
        pass(0.5).await;
        assert_eq!(site.delivered().iter().map(|seen| seen.host).collect::<Vec<_>>(), [ip(2)]);
    }
}

#[tokio::test]
async fn most_telling_answer_is_kept_and_the_others_are_logged() {
    let site = Site::new(users("", &two_hosts()), |step, seen| {
        reply(seen.host == ip(2), CLOSED)
            .or_else(|| reply(step == Step::Rcpt, "452 4.2.2 Mailbox is full"))
    });
    let number = site.send("s@x", &["u0@far"], "");
    site.setting.until("logged", || site.setting.mainlog().contains(" == ")).await;
    assert!(last_error(&site, number).ends_with("Mailbox is full"));
    assert!(site.setting.mainlog().contains("H=second [198.18.0.2]"), "{}", site.setting.mainlog());
}

#[tokio::test(start_paused = true)]
async fn ipv4_overtakes_silent_ipv6() {
    let six = |n| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]);
    let site = Site::new(users("", &via(&[("both", &[six(1), six(2), ip(1)])])), |_, seen| {
        reply(seen.host.is_ipv6(), SILENT)
    });
    site.send("s@x", &["u0@far"], "");
    pass(0.5).await;
    assert_eq!(site.delivered().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn backup_mx_recognises_its_own_greeting() {
    let greeting = format!("220 any.name ESMTP {}", LoopGuard::new("cluster").greeting_tag());
    let there = via(&[("primary", &[ip(1)]), ("balancer", &[ip(2)]), ("worse", &[ip(3)])]);
    let site = Site::new(users("", &there), move |step, seen| {
        reply(seen.host == ip(1) && seen.at < 3 * SECOND, CLOSED)
            .or_else(|| reply(step == Step::Connect && seen.host == ip(2), &greeting))
    });
    let number = site.send("s@x", &["u0@far"], "");
    pass(1.0).await;
    assert!(site.delivered().is_empty() && last_error(&site, number).contains("refused"));
    pass(6.0).await;
    assert_eq!(site.delivered()[0].host, ip(1));
}

#[tokio::test(start_paused = true)]
async fn loop_through_an_alias_ends_after_one_round_and_discloses_nobody() {
    let mut table =
        routes("", [("s@x".to_owned(), via(&[("home", &[ip(2)])])), ("u@far".to_owned(), far())]);
    for (alias, members) in [
        ("team@own", ["u@far", "v@far"]),
        ("secret@own", ["w@far", "x@far"]),
        ("other@own", ["u@far", "y@far"]),
    ] {
        let member = |to| Target { parents: vec![alias.into()], ..deliver_to(to, &far()) };
        table.routes.insert(alias.into(), members.map(member).into());
    }
    let site = Site::new(table, |_, _| None);
    site.send("s@x", &["team@own", "secret@own"], "");
    pass(1.0).await;
    let content = site.delivered().remove(0).content;
    let (fields, _) = content.split_once("Number:").unwrap();
    assert!(!fields.contains("secret") && fields.split_whitespace().count() == 10, "{fields}");
    site.send("s@x", &["team@own"], "");
    pass(1.0).await;
    let content = site.delivered().remove(1).content;
    let (fields, _) = content.split_once("Number:").unwrap();
    // It may pass again for a member, as after a filter, or for another alias.
    let numbers = ["team@own", "u@far", "other@own"].map(|to| site.send("s@x", &[to], fields));
    pass(1.0).await;
    let (bounces, passed): (Vec<_>, Vec<_>) =
        site.delivered().into_iter().skip(2).partition(|seen| seen.sender.is_empty());
    assert_eq!(passed.len(), 2);
    assert!(passed.iter().all(|seen| seen.number() != numbers[0]));
    assert!(bounces.len() == 1 && bounces[0].content.contains("Status: 5.4.6"), "{bounces:?}");
}
