//! Makes wrong changes of every kind in a random order and by random means, on a quiet or a busy
//! site, with further changes, restarts and failovers in between. `PPSW_SEED` varies the choices.
//!
//! If the change is undone, all mail must arrive. If it is confirmed, each message must end as on a
//! second cluster, the *twin*, which has the change from the start.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ppsw_tests::{
    client::{Reply, send_message},
    cluster::{Cluster, PATIENCE},
    wait_for,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::site::{Fate, INSIDE, Mail, OUTSIDE, Servers, Site};

/// The table that a source fills with the content of its file.
const SOURCED: &str = "tables/stores";

/// A wrong replacement in a file.
#[derive(Debug)]
struct Mistake {
    file: &'static str,
    old: String,
    new: String,
    /// Queued mail has passed the rules already, so only routes decide what becomes of it.
    is_in_routes: bool,
}

fn mistakes(servers: &Servers) -> Vec<Mistake> {
    let [store, provider, wrong] =
        [&servers.store, &servers.provider, &servers.wrong].map(|it| it.address.to_string());
    let of_routes = [
        (SOURCED, "anna", "id1001"),
        (SOURCED, &store, &wrong),
        ("tables/aliases", "office", "ofice"),
        ("tables/aliases", "anna", "ana"),
        ("tables/domains", "example.edu", "exmaple.edu"),
        ("policy.kdl", &provider, &wrong),
    ];
    let of_rules = [
        ("tables/inside", "127.0.0.1", "127.0.1.0"),
        ("tables/blocked", "yes", "yes\nfriend@far.example yes"),
        ("policy.kdl", "192.0.2.1", "127.200.0.0/16"),
        ("policy.kdl", "X-Virus", "Subject"),
        ("policy.kdl", "500K", "1K"),
    ];
    let all = of_routes.map(|it| (it, true)).into_iter().chain(of_rules.map(|it| (it, false)));
    all.map(|((file, old, new), is_in_routes)| Mistake {
        file,
        old: old.to_owned(),
        new: new.to_owned(),
        is_in_routes,
    })
    .collect()
}

/// Returns one message for each path that good mail takes.
fn good_mail() -> Vec<Mail> {
    let mut mail = Vec::from(["anna", "ben", "office"].map(Mail::from_outside));
    mail.push(Mail::new(INSIDE, "ben@example.edu", "friend@far.example"));
    mail.push(Mail::new(INSIDE, "ben@example.edu", "anna@example.edu"));
    mail
}

/// The means by which a mistake becomes active.
#[derive(Clone, Copy, Debug)]
enum Means {
    Push,
    Rollback,
    Table,
    Source,
}

struct Trial<'a> {
    site: Site,
    twin: Site,
    servers: &'a Servers,
    random: StdRng,
}

impl Trial<'_> {
    /// Makes the files active, as far as these means can.
    fn activate(&self, means: Means, file: &str) {
        match means {
            Means::Push | Means::Rollback => drop(self.site.push()),
            Means::Table => drop(self.site.set(file.trim_start_matches("tables/"))),
            Means::Source => {
                let text = self.site.read(SOURCED);
                let output = self.site.cluster.dir().join("stores");
                fs::write(output.with_extension("new"), &text).unwrap();
                fs::rename(output.with_extension("new"), output).unwrap();
                let words = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
                wait_for("the source", PATIENCE, || {
                    let (_, table) = self.site.cluster.ctl(&["tables", "export", "stores"]);
                    (words(&table) == words(&text)).then_some(())
                });
                self.site.run(&["tables", "refresh"]);
            }
        }
    }

    /// Leaves the correct version active, and returns the number of an older one with the mistake.
    fn store_wrong_version(&self, mistake: &Mistake) -> String {
        self.site.edit(mistake.file, &mistake.old, &mistake.new);
        self.site.push();
        let version = self.site.version();
        self.site.write_correct_files(self.servers);
        self.site.cluster.apply_config();
        version
    }

    fn offer_all(&mut self, mail: Vec<Mail>) -> Vec<(Mail, Reply)> {
        let offer = |mail: Mail| {
            let reply = mail.offer(self.site.cluster.node(self.random.random_range(1..=3)).mx);
            (mail, reply)
        };
        mail.into_iter().map(offer).collect()
    }

    /// Offers mail while the mistake is active, among harmless changes and the death of a node.
    fn live_with_mistake(&mut self) -> Vec<(Mail, Reply)> {
        let mut sent = self.offer_all(good_mail());
        for _ in 0..self.random.random_range(0..3) {
            self.site.write("tables/other", &format!("{}\n", self.random.random::<u64>()));
            self.site.set("other");
        }
        let node = self.random.random_range(1..=3);
        let victim = self.random.random_bool(0.5).then_some(node);
        if let Some(node) = victim {
            self.site.cluster.kill(node);
        }
        self.site.run(&["resume", "*"]);
        sent.extend(self.offer_all(good_mail()));
        if let Some(node) = victim {
            self.site.cluster.restart(node);
            (1..=3).for_each(|node| self.site.cluster.wait_ready(node));
            sent.extend(self.offer_all(good_mail()));
        }
        // This gives the queue the time to bounce what it should not.
        thread::sleep(Duration::from_secs(1));
        let spam = Mail::new(OUTSIDE, "spammer@far.example", "ben@example.edu");
        assert_ne!(self.site.offer(&spam).code, 250);
        sent
    }

    fn run(&mut self, mistake: &Mistake) {
        let means = match (mistake.file, self.random.random_range(0..3)) {
            (SOURCED, _) => Means::Source,
            (_, 0) => Means::Rollback,
            ("policy.kdl", _) | (_, 1) => Means::Push,
            _ => Means::Table,
        };
        let is_busy = self.random.random_bool(0.5);
        let is_undone = self.random.random_bool(0.5);
        println!("{mistake:?} by {means:?}, busy: {is_busy}, undone: {is_undone}");
        let wrong_version =
            matches!(means, Means::Rollback).then(|| self.store_wrong_version(mistake));

        let entrance = self.site.cluster.node(1).mx;
        if is_busy {
            let readers: Vec<_> = (0..100).map(|number| format!("r{number}@far.example")).collect();
            for _ in 0..10 {
                send_message(entrance, "", &readers, b"Subject: News\r\n\r\nNews.\r\n").unwrap();
            }
        }
        self.site.run(&["suspend", "*", "--reason", "to fill the queue"]);
        let mut queued = self.offer_all(good_mail());
        let is_changing = AtomicBool::new(is_busy);
        thread::scope(|scope| {
            let traffic = scope.spawn(|| {
                let mail = std::iter::repeat_with(good_mail).flatten().take(40);
                let mail = mail.take_while(|_| is_changing.load(Ordering::Relaxed));
                Vec::from_iter(mail.map(|mail| (mail.clone(), mail.offer(entrance))))
            });
            self.site.edit(mistake.file, &mistake.old, &mistake.new);
            match &wrong_version {
                Some(version) => {
                    drop(self.site.run(&["tables", "rollback", version, "--reason", "x"]))
                }
                None => self.activate(means, mistake.file),
            }
            is_changing.store(false, Ordering::Relaxed);
            queued.extend(traffic.join().unwrap());
        });
        let sent = self.live_with_mistake();

        if is_undone {
            self.undo(means, mistake);
            for (mail, reply) in queued.into_iter().chain(sent) {
                assert!(reply.code < 500, "{mail:?}: {reply:?}");
                assert_eq!(self.site.fate(self.servers, &mail, reply), Fate::Delivered, "{mail:?}");
            }
        } else {
            self.site.confirm();
            self.compare_with_twin(mistake, queued, sent);
            self.undo(means, mistake);
        }
        self.site.confirm();
    }

    fn undo(&self, means: Means, mistake: &Mistake) {
        self.site.write_correct_files(self.servers);
        match means {
            Means::Table => drop(self.site.run(&[
                "tables",
                "reset",
                mistake.file.trim_start_matches("tables/"),
            ])),
            _ => self.activate(means, mistake.file),
        }
    }

    fn compare_with_twin(
        &self,
        mistake: &Mistake,
        queued: Vec<(Mail, Reply)>,
        sent: Vec<(Mail, Reply)>,
    ) {
        self.twin.write_correct_files(self.servers);
        self.twin.edit("policy.kdl", "\"1h\"", "\"0s\"");
        self.twin.edit(mistake.file, &mistake.old, &mistake.new);
        self.twin.push();
        let on_twin = good_mail().into_iter().map(|mail| {
            let fate = self.twin.fate(self.servers, &mail, self.twin.offer(&mail));
            ((mail.client, mail.recipient), fate)
        });
        let on_twin: Vec<_> = on_twin.collect();
        assert!(on_twin.iter().any(|(_, fate)| *fate == Fate::Failed), "the mistake is harmless");

        let queued = queued.into_iter().map(|(mail, reply)| {
            let has_passed_rules = reply.code == 250 && !mistake.is_in_routes;
            (mail, reply, has_passed_rules)
        });
        let sent = sent.into_iter().map(|(mail, reply)| (mail, reply, false));
        for (mail, reply, has_passed_rules) in queued.chain(sent) {
            assert!(reply.code < 500, "{mail:?}: {reply:?}");
            let path = (mail.client, mail.recipient.clone());
            let (_, fate) = on_twin.iter().find(|(other, _)| *other == path).unwrap();
            let expected = if has_passed_rules { Fate::Delivered } else { *fate };
            assert_eq!(self.site.fate(self.servers, &mail, reply), expected, "{mail:?}");
        }
    }
}

#[test]
fn wrong_changes_bounce_nothing_until_they_are_confirmed() {
    let seed = std::env::var("PPSW_SEED").map_or(1, |seed| seed.parse().unwrap());
    let servers = Servers::start();
    let mut site = Site::new(Cluster::start(), &servers);
    let twin = Site::new(site.cluster.start_beside(&["--nodes", "1"]), &servers);
    let output = site.cluster.dir().join("stores");
    fs::copy(site.path(SOURCED), &output).unwrap();
    for node in 1..=3 {
        site.cluster.kill(node);
        site.cluster.configure(node, "takeover_grace = \"1s\"");
        let settings = site.cluster.node_dir(node).join("ppswd.toml");
        let source = format!(
            "\n[[table_source]]\ntable = \"stores\"\nevery = \"1s\"\ncommand = [\"/bin/cat\", {output:?}]\n"
        );
        fs::write(&settings, fs::read_to_string(&settings).unwrap() + &source).unwrap();
        site.cluster.restart(node);
    }
    (1..=3).for_each(|node| site.cluster.wait_ready(node));
    site.run(&["tables", "refresh"]);
    site.confirm();

    let mut trial = Trial { site, twin, servers: &servers, random: StdRng::seed_from_u64(seed) };
    let mut mistakes = mistakes(&servers);
    mistakes.shuffle(&mut trial.random);
    for mistake in &mistakes {
        trial.run(mistake);
    }
}
