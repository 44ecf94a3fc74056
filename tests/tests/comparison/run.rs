//! Carries out the work on one node, in a network namespace of its own, and writes the transcript.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    path::Path,
    process::Command,
    sync::LazyLock,
    thread,
    time::Duration,
};

use ppsw_tests::{
    campus::Network,
    client::ClientIdentity,
    cluster::PATIENCE,
    find,
    folders::files_below,
    recipes::{self, Block},
    wait_for,
};
use regex::Regex;

use crate::{
    intended::Intended,
    masks::{QUEUE_ID, lines, mask, readable, without_member},
    node::Node,
    pages::Pages,
    policy::{Policy, adapt},
    reading,
    release::Release,
    session,
    transcript::{Key, Place, Transcript},
    work::{Mail, Step, step_in},
    world::{Arrival, Servers, World},
};

/// After `queue retry`, a message has been tried once its next retry is at least this far away.
const NEXT_RETRY_MIN: Duration = Duration::from_secs(60);

struct Run<'a> {
    dir: &'a Path,
    policy: &'a Policy,
    world: &'a World,
    servers: Servers,
    node: Node,
    transcript: Transcript,
    /// The texts whose copies are compared as a mail program shows them.
    additions: Vec<String>,
    /// The position of the current step.
    step: usize,
    /// The step that has caused each queued message, by its id.
    origins: HashMap<String, usize>,
    /// The steps whose message has been accepted.
    accepted: BTreeSet<usize>,
    /// The numbers of the versions that have been pushed.
    versions: Vec<u64>,
    pages: Pages,
    /// Once the times of retries are shown: the lines that waiting recipients have had so far.
    schedule: Option<BTreeSet<(usize, String)>>,
}

/// Returns all that could be seen. If the run itself fails, its folder is kept.
pub(crate) fn run(release: &Release, policy: &Policy, world: &World, work: &[Step]) -> Transcript {
    let dir = tempfile::Builder::new().prefix("ppswitch-test-").tempdir().unwrap().keep();
    policy.write(&dir);
    world.keys.write(&dir, policy);
    let network = Network::create([127, 0, 0, 1].into(), &[]);
    let transcript = network.run(|| {
        let mut run = Run {
            dir: &dir,
            policy,
            world,
            servers: world.serve(),
            node: Node::start_with(release, &dir, &world.node_settings),
            transcript: Transcript::default(),
            additions: Intended::since(&Release::old()).additions(),
            step: 0,
            origins: HashMap::new(),
            accepted: BTreeSet::new(),
            versions: Vec::new(),
            pages: Pages::default(),
            schedule: None,
        };
        for steps in
            work.chunk_by(|one, next| overlapping(one).is_some() && overlapping(next).is_some())
        {
            match steps {
                [step] => run.carry_out(step),
                _ => run.send(&Vec::from_iter(steps.iter().filter_map(overlapping))),
            }
            run.step += steps.len();
        }
        run.transcript
    });
    fs::remove_dir_all(dir).unwrap();
    transcript
}

fn overlapping(step: &Step) -> Option<&Mail> {
    match step {
        Step::Send(mail) if mail.may_overlap => Some(mail),
        _ => None,
    }
}

/// Sends a message. An application password differs in each run, so the dialogue does not show it.
fn send_with_secret(mail: &Mail, own: ClientIdentity, pages: &Pages) -> Vec<String> {
    let Some((user, words)) = &mail.client.login else { return session::send(mail, own) };
    let Some(secret) = pages.secret(words) else { return session::send(mail, own) };
    let mut mail = mail.clone();
    mail.client.login = Some((user.clone(), secret.to_owned()));
    let mut dialogue = session::send(&mail, own);
    for line in dialogue.iter_mut().filter(|line| line.starts_with("AUTH PLAIN ")) {
        *line = format!("AUTH PLAIN {{{words}}}");
    }
    dialogue
}

impl Run<'_> {
    fn carry_out(&mut self, step: &Step) {
        match step {
            Step::Send(mail) => self.send(&[mail]),
            Step::Set { table, key, line } => self.set(table, key, line.as_deref()),
            Step::Recipe(heading) => self.follow_recipe(heading),
            Step::Push => self.push(),
            Step::RollBack => {
                let previous = self.versions[self.versions.len() - 2];
                self.command(&format!("tables rollback {previous} --reason mistake"));
                self.node.end_grace();
            }
            Step::Sign(domain) => self.sign(domain),
            Step::Command(line) => drop(self.command(line)),
            Step::Cancel(reason) => {
                let line = format!("{} rules are cancelled", self.node.cancel_rules(reason));
                self.transcript.lines(self.step, Place::Command, "").push(line);
            }
            Step::Choose(choices) => {
                let answers = self.pages.choose(choices, &self.servers);
                *self.transcript.lines(self.step, Place::Pages, "") = answers;
            }
            Step::Return { user, .. } => {
                *self.transcript.lines(self.step, Place::Pages, "") = self.pages.return_to(user);
            }
            Step::ShowRetryTimes => self.schedule = Some(BTreeSet::new()),
            Step::AwaitWakeUps => self.node.await_wake_ups(),
            Step::MailboxesFull(are_full) => self.servers.fill_mailboxes(*are_full),
            Step::Look(when) => self.look(when, Duration::ZERO),
            Step::Retry(when) => {
                // The command fails for each held message, but retries the others.
                let output = self.node.ctl("--json queue retry --all");
                assert!(find(&output.stdout, "retried").is_some(), "{output:?}");
                self.look(when, NEXT_RETRY_MIN);
            }
            Step::EmptyQueue => drop(self.node.json("queue drop --all --reason done --yes")),
        }
    }

    /// Sends the messages of this step and of the following ones at the same time.
    fn send(&mut self, mails: &[&Mail]) {
        static ID: LazyLock<Regex> = LazyLock::new(|| Regex::new(QUEUE_ID).unwrap());
        let keys = &self.world.keys;
        let pages = &self.pages;
        let dialogues: Vec<_> = thread::scope(|scope| {
            let mut sessions = Vec::new();
            for mail in mails {
                sessions.push(scope.spawn(|| send_with_secret(mail, keys.own(), pages)));
            }
            sessions.into_iter().map(|session| session.join().unwrap().join("\r\n")).collect()
        });
        for (step, dialogue) in (self.step..).zip(dialogues) {
            if let Some(id) = ID.find(&dialogue) {
                self.origins.insert(id.as_str().to_owned(), step);
                self.accepted.insert(step);
            }
            *self.transcript.lines(step, Place::Replies, "") = lines(&self.masked(&dialogue));
        }
    }

    /// Replaces or removes the line with this key.
    fn set(&self, table: &str, key: &str, line: Option<&str>) {
        let path = self.dir.join("config").join(table);
        let old = fs::read_to_string(&path).unwrap_or_default();
        let others = old.lines().filter(|old| old.split([' ', ':']).next() != Some(key));
        let lines: Vec<&str> = others.chain(line).chain([""]).collect();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, lines.join("\n")).unwrap();
    }

    fn follow_recipe(&self, heading: &str) {
        let config = self.dir.join("config");
        let section = self.policy.recipe(heading).unwrap_or_default();
        for Block { prose, language, code } in recipes::blocks(section) {
            match language {
                "console" => {}
                // The test has made a DKIM key and DNS records already.
                "sh" if code.contains("../dns") => {}
                "sh" => {
                    let script = code.replace("openssl passwd -6", "openssl passwd -6 -salt s x");
                    let mut shell = Command::new("sh");
                    let output = shell.args(["-ec", &script]).current_dir(&config).output();
                    assert!(output.as_ref().unwrap().status.success(), "{script}: {output:?}");
                }
                _ => recipes::edit(&config, prose, &adapt(code, self.dir)),
            }
        }
    }

    /// Pushes the policy, and insists as an operator would.
    fn push(&mut self) {
        let line = "--json tables push . --reason work";
        let printed = self.command(line).or_else(|| self.command(&format!("{line} --force")));
        let Some(printed) = printed else {
            panic!("the policy in {} is refused: {:?}", self.dir.display(), self.node.ctl(line));
        };
        let pushed: serde_json::Value = serde_json::from_slice(&printed).unwrap();
        self.versions.push(pushed["version"].as_u64().unwrap());
        self.node.end_grace();
    }

    fn sign(&self, domain: &str) {
        self.node.json(&format!("dkim add {domain} --selector test --key-file ../dkim.pem"));
        wait_for("the DKIM key to sign", PATIENCE, || {
            self.node.json("dkim list").to_string().contains("\"signing\"").then_some(())
        });
    }

    /// Runs `ppswctl` and keeps its exit code. Returns its output if it succeeds.
    fn command(&mut self, line: &str) -> Option<Vec<u8>> {
        let output = self.node.ctl(line);
        let ending = format!("ppswctl {line} ends with {}", output.status);
        self.transcript.lines(self.step, Place::Command, "").push(ending);
        output.status.success().then_some(output.stdout)
    }

    /// Waits until the node has nothing to do, and keeps all that has happened since the last look.
    fn look(&mut self, when: &str, next_retry_min: Duration) {
        let mut fates = self.waiting_fates(next_retry_min);
        let mut arrivals = self.servers.take_arrivals();
        arrivals.extend(self.take_piped());
        // The number of attempts depends on time, so only the copies that were accepted are counted.
        let mut refusals = BTreeSet::new();
        let mut copies = BTreeSet::new();
        let mut readings = BTreeSet::new();
        for Arrival { place, receiver, fate, is_accepted, bytes } in arrivals {
            let text = self.masked(&readable(&bytes));
            let step = step_in(&text).unwrap_or(self.step);
            // A scan runs beside the other checks, and is abandoned if one of them refuses the message.
            if place == Place::Scan && !self.accepted.contains(&step) {
                continue;
            }
            let fate = fate.map(|fate| (step, self.masked(&fate)));
            if is_accepted {
                fates.extend(fate);
            } else {
                refusals.extend(fate);
            }
            if !text.is_empty() {
                let receiver = self.masked(&receiver);
                if place == Place::Copy {
                    let reading = self.masked(&reading::of(&bytes, &self.additions));
                    readings.insert((Key { step, place, receiver: receiver.clone() }, reading));
                }
                copies.insert((step, place, receiver, text));
            }
        }
        fates.extend(refusals);
        fates.sort();
        for (step, fate) in fates {
            self.transcript.lines(step, Place::Fate, "").push(format!("{when}: {fate}"));
        }
        for (step, place, receiver, text) in copies {
            self.transcript.lines(step, place, &receiver).extend(lines(&text));
        }
        for (key, text) in readings {
            self.transcript.readings.entry(key).or_default().extend(lines(&text));
        }
    }

    /// Waits for the queue to rest, and returns a line for each waiting recipient, with its step.
    fn waiting_fates(&mut self, next_retry_min: Duration) -> Vec<(usize, String)> {
        let mut fates = Vec::new();
        for waiting in self.node.settle(next_retry_min) {
            let step = self.origin(&waiting.id);
            let envelope = format!("<{}> from <{}>", waiting.recipient, waiting.sender);
            let mut fate = format!("waits for {envelope}, {}", waiting.why);
            if self.schedule.is_some() {
                fate = format!("{}; next retry {}", without_member(&fate), waiting.next_retry);
            }
            fates.push((step, self.masked(&fate)));
        }
        // If each look repeated these lines, an earlier delivery would have fewer, like a loss.
        if let Some(schedule) = &mut self.schedule {
            fates.retain(|fate| schedule.insert(fate.clone()));
        }
        fates
    }

    /// Returns the step that has caused a queued message, which may be a bounce or a copy for a list.
    fn origin(&mut self, id: &str) -> usize {
        *self.origins.entry(id.to_owned()).or_insert_with(|| {
            let content = self.node.ctl(&format!("queue cat {id}")).stdout;
            step_in(&readable(&content)).unwrap_or(self.step)
        })
    }

    /// Returns what the list program has got since the last call.
    fn take_piped(&self) -> Vec<Arrival> {
        let mut arrivals = Vec::new();
        for path in files_below(&self.dir.join("piped")) {
            let text = readable(&fs::read(&path).unwrap());
            fs::remove_file(path).unwrap();
            let (recipient, rest) = text.split_once('\n').unwrap();
            arrivals.push(Arrival {
                place: Place::Copy,
                receiver: format!("the program of <{recipient}>"),
                fate: Some(format!("piped to the program of <{recipient}>")),
                is_accepted: true,
                // A program gets LF. A CR before it remains visible.
                bytes: rest.replace('\n', "\r\n").into_bytes(),
            });
        }
        arrivals
    }

    fn masked(&self, text: &str) -> String {
        mask(&text.replace(self.dir.to_str().unwrap(), "{folder}"))
    }
}
