//! Commands and standing rules for mail that waits, and for mail that comes while they are in force.
//!
//! Each pair of commands has a sender, a foreign domain, an alias and a list of its own. The mailboxes
//! have room again before the first command, so every further attempt shows as a delivery.

use super::{
    Generator, Step,
    day::{Change, password},
    mail::Sender,
};
use crate::world::hosts::branch;

/// This command gets the number of the rule that the first command has made.
const CANCEL: &str = "queue cancel";

/// The operator's first commands, and the later ones. `WHO` is the login of the sender, `ADDRESS` their
/// address, and `BRANCH` the foreign domain.
const PAUSES: [[&str; 2]; 14] = [
    ["", ""],
    ["user lock WHO --reason WHO", "user unlock WHO"],
    ["user lock WHO --reason WHO", "queue retry --user WHO; user unlock WHO"],
    ["", "user unlock WHO"],
    ["suspend BRANCH --reason WHO", "resume BRANCH"],
    ["suspend mx.BRANCH --reason WHO", "resume mx.BRANCH"],
    ["suspend BRANCH --reason WHO", CANCEL],
    ["suspend BRANCH --reason WHO; queue retry --sender ADDRESS", "resume BRANCH"],
    ["", "suspend BRANCH --for 1s --reason WHO; queue retry --sender ADDRESS"],
    ["queue hold --sender ADDRESS", "queue release --sender ADDRESS"],
    ["queue hold --sender ADDRESS; suspend BRANCH --reason WHO", "resume BRANCH"],
    ["queue hold --sender ADDRESS --standing 1h --reason WHO", CANCEL],
    ["", "queue retry --domain BRANCH"],
    ["", "destination forget BRANCH"],
];

const VERBS: [&str; 4] = ["hold", "bounce", "drop", "redirect --to erik@far.example"];

/// The third one selects the alias and the list themselves, and not their members.
const SELECTORS: [&str; 4] =
    ["--domain BRANCH", "--recipient dora@BRANCH", "--recipient 'WHO-*'", "--sender ADDRESS"];

/// A sender, and what the operator does about their mail.
struct Case {
    who: String,
    branch: String,
    commands: [String; 2],
}

impl Generator<'_> {
    /// Shows which mail is tried again, without a `retry`, when a pause ends or the policy changes.
    pub(super) fn pause_and_go_on(&mut self) {
        let cases = self.begin_cases(PAUSES.map(|commands| commands.map(str::to_owned)));
        self.end_cases(&cases);
        self.command("soft-bounce --for 1h");
        self.command("soft-bounce --end");
        self.look_without_retry("after soft bounce");
        self.change("newcomer", Change::Join, 0);
        self.steps.push(Step::Push);
        self.look_without_retry("after a push for somebody else");
        self.change(self.site.users[1], Change::MoveMailbox, 0);
        self.steps.push(Step::Push);
        self.look_without_retry("after a push for a recipient");
        self.release_all();
    }

    /// Each verb of a standing rule meets each selector.
    pub(super) fn use_standing_rules(&mut self) {
        let mut commands = Vec::new();
        for verb in VERBS {
            for selector in SELECTORS {
                let rule = format!("queue {verb} {selector} --standing 1h --reason WHO --yes");
                commands.push([rule, CANCEL.to_owned()]);
            }
        }
        let cases = self.begin_cases(commands);
        self.steps.push(Step::Retry("after a retry"));
        self.end_cases(&cases);
        self.release_all();
    }

    /// Lets all remaining mail leave, so that it shows if any has vanished.
    fn release_all(&mut self) {
        self.command("queue release --state held");
        self.look_without_retry("after the release");
        self.make_room();
    }

    /// Lets mail wait, runs the first commands, and sends the same mail again.
    fn begin_cases(&mut self, commands: impl IntoIterator<Item = [String; 2]>) -> Vec<Case> {
        let mut cases = Vec::new();
        for (number, commands) in commands.into_iter().enumerate() {
            cases.push(Case { who: format!("writer{number}"), branch: branch(number), commands });
        }
        for case in &cases {
            self.add_addresses(case);
        }
        self.steps.extend([Step::Push, Step::ShowRetryTimes, Step::MailboxesFull(true)]);
        for case in &cases {
            self.write_to_members(case, "before");
        }
        self.steps.extend([Step::Look("at once"), Step::MailboxesFull(false)]);
        for case in &cases {
            self.operate(case, 0);
        }
        for case in &cases {
            self.write_to_members(case, "after");
        }
        self.steps.push(Step::Look("after the first commands"));
        cases
    }

    fn end_cases(&mut self, cases: &[Case]) {
        for case in cases {
            self.operate(case, 1);
        }
        self.look_without_retry("after the later commands");
    }

    fn look_without_retry(&mut self, when: &'static str) {
        self.steps.extend([Step::AwaitWakeUps, Step::Look(when)]);
    }

    /// One member is at the foreign domain, and the other one is our user.
    fn members(&self, case: &Case) -> [String; 2] {
        [format!("dora@{}", case.branch), format!("{}@{}", self.site.users[1], self.site.domain)]
    }

    fn add_addresses(&mut self, case: &Case) {
        let who = &case.who;
        let members = self.members(case);
        self.change(who, Change::Join, 0);
        let alias = format!("{who}-team");
        let line = format!("{alias}: {}", members.join(", "));
        self.set(&format!("domains/{}/aliases", self.site.domain), &alias, Some(line));
        let manager = format!("{}@{}", self.site.users[0], self.site.domain);
        self.set(&format!("lists/{who}-club/managers"), &manager, Some(manager.clone()));
        for member in members {
            self.set(&format!("lists/{who}-club/members"), &member, Some(member.clone()));
        }
    }

    /// Sends one message to the members themselves, one to their alias, and one to their list.
    fn write_to_members(&mut self, case: &Case, when: &str) {
        let Case { who, commands: [first, later], .. } = case;
        self.circumstances = format!("runs `{first}`, and then `{later}`\n");
        self.circumstances += &format!("gets this message {when} the first commands");
        let from = format!("{who}@{}", self.site.domain);
        let alias = format!("{who}-team@{}", self.site.domain);
        let list = format!("{who}-club@{}", self.site.lists_domain.unwrap());
        for recipients in [&self.members(case)[..], &[alias], &[list]] {
            let mut mail = self.plain_mail(Sender::User(self.site.users[0]), &from, &recipients[0]);
            mail.recipients = recipients.iter().map(|address| format!("<{address}>")).collect();
            mail.client.login = Some((who.clone(), password(who, 0)));
            self.send(mail);
        }
    }

    fn operate(&mut self, Case { who, branch, commands }: &Case, turn: usize) {
        let address = format!("{who}@{}", self.site.domain);
        for line in commands[turn].split_terminator("; ") {
            if line == CANCEL {
                self.steps.push(Step::Cancel(who.clone()));
                continue;
            }
            let line = line.replace("WHO", who).replace("ADDRESS", &address);
            self.command(&line.replace("BRANCH", branch));
        }
    }
}
