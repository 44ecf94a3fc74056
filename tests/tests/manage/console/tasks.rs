//! Tests the tasks of a postmaster in the console, with a real browser.

use std::{
    cell::Cell,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use ppsw_tests::{
    cluster::{PATIENCE, http_get},
    wait_for,
};

use super::office::{CONSOLE, Office};
use crate::visitor::{DESK, PHONE, Visitor, arrived, for_this_build};

const SCREENS: [(u32, u32); 2] = [DESK, PHONE];
const THROTTLING: &str = "421 4.7.28 Unusual rate of mail from your address, try again later";

/// One task, which begins on the start page.
struct Task<'a> {
    visitor: &'a Visitor,
    screen: (u32, u32),
    clicks: Cell<usize>,
}

impl<'a> Task<'a> {
    fn begin(office: &Office, visitor: &'a Visitor, screen: (u32, u32)) -> Self {
        visitor.opens(&office.cluster, "/manage");
        Self { visitor, screen, clicks: Cell::new(0) }
    }

    fn click(&self, label: &str, expected: &str) {
        self.clicks.set(self.clicks.get() + 1);
        assert!(self.clicks.get() <= 6, "{label} is one click too many");
        self.visitor.browser.resize(self.screen, self.screen == PHONE);
        self.visitor.presses(label);
        self.visitor.sees(expected);
    }

    /// This takes its pictures at both sizes.
    fn shows(&self, name: &str) {
        if self.screen == DESK {
            self.visitor.shows(&format!("console-{name}"));
        }
    }
}

fn operator(office: &Office) -> Visitor {
    let visitor = Visitor::start();
    visitor.opens(&office.cluster, "/manage");
    visitor.signs_in("olga", "secret");
    visitor
}

#[test]
#[ignore = "needs Chromium"]
fn mail_of_a_stolen_account_is_cleared_in_six_clicks() {
    let office = Office::start(1);
    office.ctl("suspend example.org --reason maintenance");
    office.submit(1, "mia", "example.org", 3);
    let visitor = operator(&office);
    for (screen, thief) in SCREENS.into_iter().zip(["anna", "ben"]) {
        office.submit(1, thief, "example.org", 5_000);
        let task = Task::begin(&office, &visitor, screen);
        task.click("Console", "The queue has");
        task.shows("overview");
        task.click("By sender", "Why the oldest waits");
        task.shows("queue");
        task.click(thief, "5000 messages for 5000 recipients");
        task.click("Drop all", "This cannot be undone");
        office.submit(1, thief, "example.org", 1);
        visitor.types("reason", "stolen account");
        task.click(&format!("Also lock {thief}, so that nobody can log in as this user"), "Cancel");
        task.shows("confirm");
        task.click("Drop 5000 messages", " dropped.");
        // The message that came after the count is still there.
        visitor.reloads_until("1 message for 1 recipient");
        visitor.sees("the user who sent it is locked");
    }
    assert_eq!(office.queued(), 5);

    visitor.opens(&office.cluster, "/manage/console/queue?user=mia");
    visitor.presses("Hold selected");
    visitor.sees("Tick the messages first");
    visitor
        .browser
        .eval("[...document.querySelectorAll('[name=id]')].slice(1).forEach(e => e.click())");
    visitor.presses("Hold selected");
    visitor.sees("Hold 2 messages for");
    visitor.presses("Hold 2 messages");
    visitor.sees("2 messages were held.");
    visitor.sees("3 messages for 3 recipients");
}

/// Starts a server that throttles every sender.
fn start_provider() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut commands = BufReader::new(&stream).lines();
                for reply in ["220 provider", "250 provider", THROTTLING] {
                    // The node may hang up at any time.
                    let _ = write!(&stream, "{reply}\r\n");
                    commands.next();
                }
            });
        }
    });
    address
}

#[test]
#[ignore = "needs Chromium"]
fn slow_provider_is_explained_in_three_clicks() {
    let office = Office::start(3);
    let route = "manualroute \"provider\" domains=\"provider.example\" route=\"127.0.0.1\" transport=\"provider\"";
    office.edit("dnslookup \"internet\"", &format!("{route}\ndnslookup \"internet\""));
    office.edit(
        "transports { ",
        &format!("transports {{ smtp \"provider\" port={}; ", start_provider().port()),
    );
    office.cluster.apply_config();
    office.submit(1, "ben", "example.org", 12);
    assert!(!office.receive(2, "a@example.org", "nobody"));
    office.submit(2, "anna", "provider.example", 20);
    office.submit(3, "anna", "provider.example", 20);
    wait_for("the slowdown", PATIENCE, || {
        office.cluster.ctl(&["queue", "summary"]).1.contains("is slowed").then_some(())
    });
    let (_, public) = http_get(office.cluster.node(1).http, "/").unwrap();
    assert!(public.contains("Slowed destinations") && !public.contains("anna@"), "{public}");
    let visitor = operator(&office);
    for screen in SCREENS {
        let task = Task::begin(&office, &visitor, screen);
        task.click("Console", "The queue has");
        task.click("Destinations", "What the nodes have learned");
        task.shows("destinations");
        task.click("provider.example", "provider.example: 40 messages");
        for expected in [THROTTLING, "(node 2)", "All slowed destinations"] {
            visitor.sees(expected);
        }
        task.shows("destination");
        visitor.types("reason", "until they answer our ticket");
        task.click("Suspend", "olga (console)");
        task.click("Resume", "The suspension has ended");
        task.click("Traffic", "Busiest senders");
        visitor.reloads_until("accepted: 52");
        task.shows("traffic");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn failing_webhook_is_found_in_three_clicks() {
    let office = Office::start(1);
    let add = "application add shop --senders ben@example.edu --webhook https://127.0.0.1:1/events";
    let added = office.cluster.ctl_json(&Vec::from_iter(add.split(' ')));
    office.ctl("application suppressions shop --add gone@elsewhere.example");
    let letter =
        serde_json::json!({"from": "ben@example.edu", "to": "anna@example.edu", "subject": "s"});
    let key = added["key"].as_str().unwrap();
    let answer = ppsw_tests::applications::call(
        office.cluster.node(1).http,
        key,
        "POST /emails",
        "",
        &letter,
    );
    assert_eq!(answer.unwrap().0, 200);

    let visitor = operator(&office);
    for screen in SCREENS {
        let task = Task::begin(&office, &visitor, screen);
        task.click("Console", "The queue has");
        task.click("Applications", "ben@example.edu");
        visitor.reloads_until("the webhook failed");
        task.click("shop", "Recent mail");
        for expected in
            ["Waiting events: 1", "anna@example.edu: delivered", "gone@elsewhere.example"]
        {
            visitor.sees(expected);
        }
        task.shows("application");
    }
}

/// `PPSW_QUEUED_MESSAGES` sets the length of the queue.
#[test]
#[ignore = "a measurement that needs curl"]
fn pages_of_a_long_queue_answer_quickly_by_hand() {
    let count = std::env::var("PPSW_QUEUED_MESSAGES").map_or(200_001, |text| text.parse().unwrap());
    let office = Office::start(3);
    office.ctl("suspend example.org --reason measurement");
    (1..=3).for_each(|node| office.submit(node, "anna", "example.org", count / 3));
    println!("{} messages", office.queued());
    let olga = office.sign_in("olga");
    let is_over = AtomicBool::new(false);
    let mut slowest = Duration::ZERO;
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut times = Vec::new();
            while !is_over.load(Ordering::Relaxed) && times.len() < 3_000 {
                times.push(timed(|| assert!(office.receive(1, "a@example.org", "ben"))));
                thread::sleep(Duration::from_millis(20));
            }
            println!(
                "{} messages meanwhile, the slowest in {:.0?}",
                times.len(),
                times.iter().max()
            );
        });
        for page in [
            "",
            "/queue",
            "/queue?by=sender",
            "/queue?by=reason&user=anna",
            "/queue?recipient=*7@example.org",
            "/queue/confirm?verb=drop&all=yes",
            "/destinations",
            "/destinations?q=example.org",
            "/traffic?period=month",
        ] {
            let mut times = [(); 5].map(|()| {
                timed(|| assert!(olga.get(&format!("{CONSOLE}{page}")).contains("<code>ppswctl")))
            });
            times.sort();
            println!("{CONSOLE}{page}: median {:.0?}, slowest {:.0?}", times[2], times[4]);
            let reads_queue = page.contains("recipient=") || page.contains("confirm");
            if !reads_queue {
                slowest = slowest.max(times[4]);
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
    arrived(&office.cluster, "Hello");
    assert!(slowest < for_this_build(Duration::from_millis(300)), "{slowest:?}");
}

fn timed(work: impl FnOnce()) -> Duration {
    let begun = Instant::now();
    work();
    begun.elapsed()
}
