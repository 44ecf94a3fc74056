//! Asks the `ppswctl` of one side about a policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::Path,
    process::{Command, Output},
    sync::LazyLock,
};

use regex::Regex;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    cases::{Batch, Client, Envelope, Trial},
    outcome::{self, Exchange, Fact, Fate, Outcome, Route},
    policy::{MESSAGE_FILE, Policy},
};
use crate::release::Release;

pub(super) struct Program<'a> {
    pub(super) release: &'a Release,
    /// The directory with the files of the policy.
    pub(super) folder: &'a Path,
}

/// The answer of `policy check`.
pub(super) struct Check {
    /// The lines to which it objects, and its exit code unless that is 0.
    pub(super) objections: Outcome,
    /// The lines that it mentions although they are correct.
    notes: BTreeSet<String>,
}

impl Check {
    /// Whether the site hears something new. What the release says too cannot be about a change.
    pub(super) fn says_more_than(&self, old: &Self) -> bool {
        let objects = !self.objections.lines_beyond(&old.objections).is_empty();
        objects || !self.notes.is_subset(&old.notes)
    }
}

/// An error in the answer of `policy check --json`.
#[derive(Deserialize)]
struct Problem {
    error: String,
    file: Option<String>,
    line: Option<usize>,
}

impl Program<'_> {
    pub(super) fn check(&self, policy: &Policy) -> Check {
        let output = self.command().args(["policy", "check", "."]).output().unwrap();
        let mut objections = BTreeMap::new();
        for Problem { error, file, line } in parse::<Vec<_>>(&output) {
            let place = file.zip(line).map(|(file, line)| format!("{file}:{line}: "));
            let (subject, wording) = subject(&(place.unwrap_or_default() + &error), policy);
            objections.insert(format!("error in {subject}"), wording);
        }
        let remarks = String::from_utf8_lossy(&output.stderr);
        for warning in remarks.lines().filter_map(|line| line.strip_prefix("warning: ")) {
            let (subject, wording) = subject(warning, policy);
            objections.insert(format!("warning about {subject}"), wording);
        }
        if !output.status.success() {
            objections.insert(output.status.to_string(), String::new());
        }
        let facts = objections.iter().map(|(text, wording)| Fact::new(Fate::None, text, wording));
        let notes = remarks.lines().filter_map(|line| line.strip_prefix("note: "));
        let notes = notes.map(|note| subject(note, policy).0).collect();
        Check { objections: Outcome { facts: facts.collect() }, notes }
    }

    /// Returns the outcome of each envelope of the routes and then of the sessions, or `None` if the
    /// policy does not compile.
    pub(super) fn outcomes(&self, trial: &Trial) -> Option<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        for batch in &trial.routes {
            outcomes.extend(self.route(batch)?);
        }
        for batch in &trial.sessions {
            let mut rest = batch.envelopes.as_slice();
            while !rest.is_empty() {
                let answered = self.session(batch.client, rest);
                rest = &rest[answered.len()..];
                outcomes.extend(answered);
            }
        }
        Some(outcomes)
    }

    fn route(&self, batch: &Batch) -> Option<Vec<Outcome>> {
        let personality = match batch.client {
            Client::Stranger => "mx",
            Client::Machine => "smart",
            Client::User => "submit",
        };
        let sender = &batch.envelopes[0].sender;
        let mut command = self.command();
        command.args(["route", "--offline", "--dir=.", "--short", "--personality", personality]);
        command.arg(format!("--from={}", if sender.is_empty() { "<>" } else { sender }));
        command.arg("--").args(batch.envelopes.iter().map(|envelope| &envelope.recipient));
        let output = command.output().unwrap();
        // An error is an object instead of a list.
        if output.stdout.starts_with(b"{") {
            return None;
        }
        let routes: Vec<Route> = parse(&output);
        assert_eq!(routes.len(), batch.envelopes.len(), "expected a route for each address");
        Some(routes.iter().map(Route::outcome).collect())
    }

    /// Returns the outcomes of the first envelopes, because too many errors end a session.
    fn session(&self, client: Client, envelopes: &[Envelope]) -> Vec<Outcome> {
        let mut input = "EHLO client.example\n".to_owned();
        for Envelope { sender, recipient } in envelopes {
            input += &format!("MAIL FROM:<{sender}> SMTPUTF8\nRCPT TO:<{recipient}>\nDATA\nRSET\n");
        }
        let input_file = self.folder.join(".commands");
        fs::write(&input_file, input).unwrap();
        let mut command = self.command();
        command.args(["session", "--offline", "--dir=.", "--message", MESSAGE_FILE]);
        match client {
            Client::Stranger => command.arg("--client=192.0.2.77"),
            Client::Machine => command.arg("--client=10.0.0.5"),
            Client::User => {
                command.args(["--client=192.0.2.77", "--service=submission", "--auth=anna"])
            }
        };
        let output = command.stdin(File::open(input_file).unwrap()).output().unwrap();
        let exchanges: Vec<Exchange> = parse(&output);
        let mut transactions =
            Vec::from_iter(exchanges.split_inclusive(|one| one.command == "RSET"));
        // The errors of earlier envelopes have ended this one, so it is repeated in a new session.
        if transactions.len() > 1 && exchanges.last().is_some_and(|last| last.closed) {
            transactions.pop();
        }
        assert!(!transactions.is_empty(), "expected the replies of a session, found {output:?}");
        transactions.into_iter().map(outcome::of_transaction).collect()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.release.programs.join("ppswctl"));
        command.current_dir(self.folder).arg("--json");
        command
    }
}

fn parse<T: DeserializeOwned>(output: &Output) -> T {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error} in {output:?}"))
}

/// Splits an objection into the text of the line that it is about, and its wording.
fn subject(objection: &str, policy: &Policy) -> (String, String) {
    static PLACE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"^([^ :]+):([0-9]+): (.*)").unwrap());
    if let Some((_, [file, number, wording])) = PLACE.captures(objection).map(|all| all.extract())
        && let Some(line) = policy.line(file, number.parse().unwrap())
    {
        return (format!("`{line}`"), wording.to_owned());
    }
    ("the policy".to_owned(), objection.to_owned())
}
