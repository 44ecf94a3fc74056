//! Plays a scenario on one node, minute by minute, in a network namespace of its own.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use ppsw_tests::{campus::Network, cluster::PATIENCE, find, patient, tmpfs::Tmpfs, wait_for};

use super::{
    Surroundings,
    alerts::{Period, Scrape},
    clock::{Clock, with_clock},
    hosts::Hosts,
    scenario::{Outage, Repair, Scenario},
    site,
};
use crate::{node::Node, policy::Policy, release::Release};

/// In this time, each foreign domain accepts a message.
const MINUTES_BEFORE: usize = 4;

/// The time in which the verdict should report an outage. A short outage ends then.
const MINUTES_TO_NOTICE: usize = 5;

/// The alert for deferrals needs up to a quarter of an hour of mail, and then waits for another.
const MINUTES_OF_LONG_OUTAGE: usize = 30;

const MINUTES_AFTER_REPAIR: usize = 10;

/// The verdict is taken at this second of a minute.
const SECOND_OF_VERDICT: u64 = 45;

/// The values of `flow.level`, from the best to the worst.
pub(super) const LEVELS: [&str; 3] = ["healthy", "warning", "critical"];

/// The pauses of `wait_for` would be most of the time that a minute takes.
const PAUSE: Duration = Duration::from_millis(50);

/// Little of this is used, but the node and the alerts want gigabytes to be free.
const DISK_BYTES: u64 = 16 << 30;

const ATTEMPTS: &str = "ppsw_delivery_attempts_total";

/// All that a node has said during a scenario.
#[derive(Default)]
pub(super) struct Record {
    pub(super) verdicts: Vec<Verdict>,
    /// One for each minute.
    pub(super) scrapes: Vec<Scrape>,
    /// The periods whose alerts are compared.
    pub(super) periods: Vec<Period>,
}

pub(super) struct Verdict {
    pub(super) when: &'static str,
    /// The position in [`LEVELS`].
    pub(super) level: usize,
    pub(super) sentence: String,
}

struct Run<'a> {
    scenario: &'a Scenario,
    dir: &'a Path,
    policy: Policy,
    clock: Clock,
    hosts: Hosts,
    node: Node,
    record: Record,
    /// The number of recipients in the last minute.
    recipients: usize,
}

/// If the run itself fails, its folder is kept.
pub(super) fn run(release: &Release, surroundings: &Surroundings, scenario: &Scenario) -> Record {
    let dir = tempfile::Builder::new().prefix("ppswitch-test-").tempdir().unwrap().keep();
    let mut policy = surroundings.starter();
    site::fit(&mut policy, scenario.size);
    policy.write(&dir);
    surroundings.world.keys.write(&dir, &policy);
    // The certificate is not for this name, which would leave the verdict yellow.
    for name in ["localhost.pem", "localhost.key"] {
        fs::remove_file(dir.join("certs").join(name)).unwrap();
    }
    // A leap during a sync looks like a disk that hangs, so syncs should take no time.
    fs::create_dir(dir.join("data")).unwrap();
    let disk = Tmpfs::over(&dir.join("data"), DISK_BYTES);
    let network = Network::create([127, 0, 0, 1].into(), &[]);
    let record = network.run(|| {
        let _dns = surroundings.world.serve();
        let mut run = Run {
            scenario,
            dir: &dir,
            policy,
            clock: Clock::start(&dir),
            hosts: Hosts::start(),
            node: Node::start(&with_clock(release, &surroundings.clock_library, &dir), &dir),
            record: Record::default(),
            recipients: 0,
        };
        run.before_the_outage();
        run.during_the_outage();
        run.after_the_outage();
        run.record
    });
    drop(disk);
    fs::remove_dir_all(dir).unwrap();
    record
}

impl Run<'_> {
    fn before_the_outage(&mut self) {
        self.play(MINUTES_BEFORE);
        self.expect_delivery();
        self.keep_verdict("before");
        self.keep_alerts("before", MINUTES_BEFORE);
    }

    fn during_the_outage(&mut self) {
        if let Some(outage) = self.scenario.outage {
            self.hosts.restart(outage.path, outage.script());
        }
        let mut verdicts = Vec::new();
        for _ in 0..MINUTES_TO_NOTICE {
            self.play(1);
            verdicts.push(self.verdict("within five minutes"));
        }
        self.record.verdicts.extend(verdicts.into_iter().max_by_key(|verdict| verdict.level));
        self.expect_failures_only_in_an_outage();
        if self.scenario.is_long() {
            self.play(MINUTES_OF_LONG_OUTAGE - MINUTES_TO_NOTICE);
            self.keep_verdict("after half an hour");
            self.keep_alerts("within half an hour", MINUTES_OF_LONG_OUTAGE);
        }
    }

    fn after_the_outage(&mut self) {
        if let Some(outage) = self.scenario.outage {
            self.repair(outage);
        }
        self.play(MINUTES_AFTER_REPAIR);
        self.expect_delivery();
        self.keep_verdict("ten minutes after the repair");
        self.keep_alerts("ten minutes after the repair", 1);
    }

    /// Also retries the waiting mail, as the verdict advises, so that nothing remains of the outage.
    fn repair(&mut self, outage: Outage) {
        match outage.repair {
            Repair::HostRecovers => self.hosts.restart(outage.path, Some(outage.path.script())),
            Repair::Push => {
                self.hosts.start_spare(outage.path);
                site::move_to_spare_host(&mut self.policy, outage.path);
                self.policy.write(self.dir);
                self.node.json("tables push . --reason repair --force");
                self.node.end_grace();
            }
        }
        // The command fails for each held message, but retries the others.
        let output = self.node.ctl("--json queue retry --all");
        assert!(find(&output.stdout, "retried").is_some(), "{output:?}");
        let what = format!("the queue to empty; see {}", self.dir.display());
        wait_for(&what, PATIENCE, || {
            let queued = Scrape::take()?.sum_with("ppsw_queue_messages", r#"state="queued""#);
            (queued == 0).then_some(())
        });
    }

    /// Sends the mail at the beginning of each minute, and scrapes when the node has dealt with it.
    fn play(&mut self, minutes: usize) {
        for _ in 0..minutes {
            let minute = self.record.scrapes.len();
            let start = minute as u64 * 60;
            self.clock.leap_to(start);
            self.recipients = site::send_mail(self.scenario.size, minute);
            let before = self.record.scrapes.last().map_or(0, |scrape| scrape.sum(ATTEMPTS));
            let mut scrape = self.scrape_at_rest();
            // The node paces its attempts after deferrals, so some may have to wait for the next minute.
            while scrape.sum(ATTEMPTS) < before + self.recipients
                && self.clock.now() < start + SECOND_OF_VERDICT
            {
                self.clock.leap_to(self.clock.now() + 1);
                scrape = self.scrape_at_rest();
            }
            self.record.scrapes.push(scrape);
        }
    }

    /// Waits until the node is idle, because a leap would look like a timeout to a delivery. If one has
    /// interrupted the node's test of its disk, this also waits for the next test.
    fn scrape_at_rest(&self) -> Scrape {
        let start = Instant::now();
        let mut previous = None;
        while start.elapsed() < patient(PATIENCE) {
            thread::sleep(PAUSE.max(start.elapsed() / 4));
            let Some(scrape) = Scrape::take() else { continue };
            let is_idle = scrape.sum("ppsw_deliveries_in_flight") == 0
                && scrape.sum_with("ppsw_node_fault", r#"cause="disk""#) == 0;
            let progress = is_idle.then(|| scrape.sum(ATTEMPTS) + scrape.sum("ppsw_messages_"));
            if is_idle && progress == previous {
                return scrape;
            }
            previous = progress;
        }
        panic!("expected the node to become idle; see {}", self.dir.display());
    }

    /// Asks near the end of the minute, when the node has done the periodic work that the leap makes due.
    fn verdict(&mut self, when: &'static str) -> Verdict {
        self.clock.leap_to(self.last_minute() as u64 * 60 + SECOND_OF_VERDICT);
        self.scrape_at_rest();
        let flow = &self.node.json("status")["flow"];
        let level = LEVELS.iter().position(|level| flow["level"] == *level);
        let level = level.unwrap_or_else(|| panic!("expected one of {LEVELS:?}, found {flow}"));
        Verdict { when, level, sentence: flow["sentence"].to_string() }
    }

    fn keep_verdict(&mut self, when: &'static str) {
        let verdict = self.verdict(when);
        self.record.verdicts.push(verdict);
    }

    /// Marks the last minutes as a period whose alerts are compared.
    fn keep_alerts(&mut self, when: &'static str, minutes: usize) {
        let last = self.last_minute();
        self.record.periods.push(Period { when, minutes: last + 1 - minutes..=last });
    }

    fn last_minute(&self) -> usize {
        self.record.scrapes.len() - 1
    }

    /// The hosts tell whether mail really flows. Otherwise a red verdict might be right.
    fn expect_delivery(&self) {
        let subject = site::subject(self.last_minute());
        let what = format!("the mail of {subject:?} to arrive; see {}", self.dir.display());
        wait_for(&what, PATIENCE, || {
            (self.hosts.copies(&subject) >= self.recipients).then_some(())
        });
    }

    /// Otherwise the sides might agree only because nothing has failed.
    fn expect_failures_only_in_an_outage(&self) {
        let scrape = &self.record.scrapes[self.last_minute()];
        let failures = scrape.sum(ATTEMPTS) - scrape.sum_with(ATTEMPTS, r#"result="delivered""#);
        assert_eq!(failures > 0, self.scenario.outage.is_some(), "see {}", self.dir.display());
    }
}
