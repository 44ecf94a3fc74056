//! The choices that people make on the web pages, and their fate when the accounts change.

use ppsw_tests::filters::GTUBE;

use super::{
    Generator, Step,
    day::{Change, password},
    mail::Sender,
};
use crate::pages::{Choices, application_password};

/// The changes of a person's entries in two pushes.
const HISTORIES: [[Change; 2]; 8] = [
    [Change::Nothing, Change::Nothing],
    [Change::RemovePassword, Change::Nothing],
    [Change::NewPassword, Change::Nothing],
    [Change::RemoveMailbox, Change::Nothing],
    [Change::MoveMailbox, Change::Nothing],
    [Change::Leave, Change::Nothing],
    [Change::RemovePassword, Change::NewPassword],
    [Change::Leave, Change::Join],
];

/// The commands that follow the pushes. `WHO` is the login.
const COMMANDS: [&str; 6] = [
    "",
    "user rename WHO WHO-new",
    "user lock WHO --reason stolen",
    "user lock WHO --reason stolen; user unlock WHO",
    "user remove WHO",
    "user restore WHO",
];

/// Everybody refuses the mail of this stranger.
const REFUSED: &str = "erik@far.example";

struct Member {
    name: String,
    history: [Change; 2],
    commands: &'static str,
}

impl Member {
    fn new_name(&self) -> Option<String> {
        self.commands.contains("WHO-new").then(|| format!("{}-new", self.name))
    }

    fn names(&self) -> impl Iterator<Item = String> {
        [self.name.clone()].into_iter().chain(self.new_name())
    }

    fn story(&self) -> String {
        let [first, second] = self.history;
        format!("pushes {first:?} and {second:?} after the choices, and runs `{}`", self.commands)
    }
}

impl Generator<'_> {
    /// Each history meets each command in one person, who has made every kind of choice.
    pub(super) fn choose_and_change(&mut self) {
        let mut members = Vec::new();
        for history in HISTORIES {
            for commands in COMMANDS {
                members.push(Member {
                    name: format!("member{}", members.len()),
                    history,
                    commands,
                });
            }
        }
        for member in &members {
            self.change(&member.name, Change::Join, 0);
        }
        self.steps.push(Step::Push);
        for member in &members {
            self.choose(&member.name);
        }
        self.steps.push(Step::Look("after the choices"));
        for new_name in members.iter().filter_map(Member::new_name) {
            self.change(&new_name, Change::Join, 0);
        }
        for push in 0..2 {
            for member in &members {
                self.change(&member.name, member.history[push], push + 1);
            }
            self.steps.push(Step::Push);
        }
        for member in &members {
            for line in member.commands.split_terminator("; ") {
                self.command(&line.replace("WHO", &member.name));
            }
        }
        for member in &members {
            self.steps.push(Step::Return { user: member.name.clone(), story: member.story() });
            self.try_choices(member);
        }
        self.steps.extend([Step::Look("after the changes"), Step::EmptyQueue]);
        // Sessions overlap, so that their pauses after a wrong password do too, but only a few at a time.
        for group in members.chunks(COMMANDS.len() * 2) {
            for member in group {
                self.try_passwords(member);
            }
            self.steps.push(Step::Look("after the logins"));
        }
    }

    fn choose(&mut self, user: &str) {
        let colleague = format!("{}@{}", self.site.users[1], self.site.domain);
        let addresses = [format!("{user}.home@far.example"), colleague];
        let choices = Choices {
            user: user.to_owned(),
            password: password(user, 0),
            forwarding: self.dice.deal("forwarding", &addresses),
            keeps_copy: self.dice.deal("copy of forwarded mail", &[false, true]),
            threshold: self.dice.deal("threshold", &["hold", "reject"]),
            refused: REFUSED,
            senders: self.site.domain,
        };
        self.steps.push(Step::Choose(choices));
    }

    /// Sends a letter, spam, and mail from the refused sender to each name of a person.
    fn try_choices(&mut self, member: &Member) {
        self.circumstances = member.story();
        for name in member.names() {
            let to = format!("{name}@{}", self.site.domain);
            for from in ["dora@far.example", REFUSED] {
                let mail = self.plain_mail(Sender::Stranger, from, &to);
                self.send(mail);
            }
            let mut spam = self.plain_mail(Sender::Stranger, "dora@far.example", &to);
            spam.content.extend(format!("{GTUBE}\r\n").bytes());
            spam.shape = "spam".to_owned();
            self.send(spam);
        }
    }

    /// Logs in under each name of a person, with its first password and with the application password.
    fn try_passwords(&mut self, member: &Member) {
        self.circumstances = member.story();
        for name in member.names() {
            self.write_with(&name, password(&name, 0));
            self.write_with(&name, application_password(&member.name));
        }
    }
}
