//! An operator's day: people come, change and leave, while mail waits for their full mailboxes.

use std::process::Command;

use super::{Generator, Step, mail::Sender};

/// A change of a person's entries in the tables.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Nothing,
    RemovePassword,
    NewPassword,
    RemoveMailbox,
    MoveMailbox,
    Leave,
    /// The name gets a password and a mailbox, whether it has them or not.
    Join,
    GiveAliasAway,
}

const CHANGES: [Change; 8] = [
    Change::Nothing,
    Change::RemovePassword,
    Change::NewPassword,
    Change::RemoveMailbox,
    Change::MoveMailbox,
    Change::Leave,
    Change::Join,
    Change::GiveAliasAway,
];

/// The operator's first and later command for a person. `WHO` is the login, and `ADDRESS` its address.
const COMMANDS: [[&str; 2]; 9] = [
    ["user rename WHO WHO-new", ""],
    ["user rename WHO WHO-new", "user rename WHO-new WHO"],
    ["user lock WHO --reason stolen", "user unlock WHO"],
    ["user lock WHO --reason stolen", "user show WHO"],
    ["user remove WHO", "user restore WHO"],
    ["queue hold --recipient ADDRESS", "queue release --recipient ADDRESS"],
    ["queue bounce --recipient ADDRESS --reason closed --yes", ""],
    ["queue drop --recipient ADDRESS --reason spam --yes", ""],
    ["queue redirect --recipient ADDRESS --to erik@far.example --reason away --yes", ""],
];

/// Two hosts of the zone that serve as mail stores.
const STORES: [&str; 2] = ["friendly.example", "shaky.example"];

/// Returns the password that a user has after this number of changes.
pub(super) fn password(user: &str, changes: usize) -> String {
    format!("{user}-password-{changes}")
}

struct Person {
    name: String,
    /// All that happens to the person, for the descriptions of their messages.
    story: String,
}

impl Generator<'_> {
    /// Each pair of changes happens to one person, in two pushes.
    pub(super) fn change_tables_twice(&mut self) {
        let pairs = CHANGES.map(|first| CHANGES.map(|second| [first, second]));
        let pairs = pairs.as_flattened();
        let mut people = Vec::new();
        for (number, [first, second]) in pairs.iter().enumerate() {
            let story = format!("pushes {first:?}, and then {second:?}");
            people.push(Person { name: format!("person{number}"), story });
        }
        self.welcome(&people);
        for (push, when) in ["after one push", "after two pushes"].into_iter().enumerate() {
            for (person, changes) in people.iter().zip(pairs) {
                self.change(&person.name, changes[push], push + 1);
            }
            self.steps.push(Step::Push);
            for person in &people {
                if self.dice.one_in(4) {
                    self.write_to(person);
                }
            }
            for person in &people {
                if self.dice.one_in(4) {
                    let changes = self.dice.pick(&[0, push + 1]);
                    self.write_as(person, changes);
                }
            }
            self.steps.push(Step::Look(when));
        }
        self.make_room();
    }

    /// Each pair of commands and each change applies to one person. The changes are rolled back.
    pub(super) fn use_commands_and_roll_back(&mut self) {
        let commands = COMMANDS.map(|[first, later]| format!("runs `{first}`, and then `{later}`"));
        let changes = CHANGES.map(|change| format!("pushes {change:?}, and then rolls back"));
        let mut people = Vec::new();
        for (number, story) in commands.into_iter().chain(changes).enumerate() {
            people.push(Person { name: format!("colleague{number}"), story });
        }
        let (commanded, changed) = people.split_at(COMMANDS.len());
        for person in commanded.iter().filter(|person| person.story.contains("WHO-new")) {
            self.change(&format!("{}-new", person.name), Change::Join, 0);
        }
        self.welcome(&people);
        for person in commanded {
            self.write_as(person, 0);
        }
        self.steps.push(Step::Look("before the commands"));
        self.use_commands(commanded, 0);
        for (person, change) in changed.iter().zip(CHANGES) {
            self.change(&person.name, change, 1);
        }
        self.steps.push(Step::Push);
        for person in commanded {
            self.write_as(person, 0);
        }
        self.steps.extend([Step::Retry("after the commands"), Step::RollBack]);
        self.use_commands(commanded, 1);
        for person in &people {
            self.write_to(person);
        }
        for person in &people {
            self.write_as(person, 0);
        }
        self.steps.push(Step::Retry("after the rollback"));
        self.make_room();
    }

    /// Adds people, and lets mail for each of them wait.
    fn welcome(&mut self, people: &[Person]) {
        for Person { name, .. } in people {
            self.change(name, Change::Join, 0);
            self.set_alias(name, name);
        }
        self.steps.extend([Step::Push, Step::MailboxesFull(true)]);
        for person in people {
            self.write_to(person);
        }
        self.steps.push(Step::Look("at once"));
    }

    pub(super) fn make_room(&mut self) {
        self.circumstances.clear();
        self.steps.extend([
            Step::MailboxesFull(false),
            Step::Retry("in the end"),
            Step::EmptyQueue,
        ]);
    }

    fn use_commands(&mut self, people: &[Person], turn: usize) {
        for (Person { name: person, .. }, commands) in people.iter().zip(COMMANDS) {
            let address = format!("{person}@{}", self.site.domain);
            if !commands[turn].is_empty() {
                self.command(&commands[turn].replace("WHO", person).replace("ADDRESS", &address));
            }
        }
    }

    pub(super) fn change(&mut self, person: &str, change: Change, push: usize) {
        let stores = self.site.stores;
        match change {
            Change::Nothing => {}
            Change::RemovePassword => self.set("users/passwd", person, None),
            Change::NewPassword => self.set_password(person, push),
            Change::RemoveMailbox => self.set(stores, person, None),
            Change::MoveMailbox => {
                self.set(stores, person, Some(format!("{person} {}", STORES[1])))
            }
            Change::Leave => {
                self.set("users/passwd", person, None);
                self.set(stores, person, None);
            }
            Change::Join => {
                self.set_password(person, push);
                self.set(stores, person, Some(format!("{person} {}", STORES[0])));
            }
            Change::GiveAliasAway => self.set_alias(person, self.site.users[push % 2]),
        }
    }

    pub(super) fn set_password(&mut self, user: &str, changes: usize) {
        let mut openssl = Command::new("openssl");
        openssl.args(["passwd", "-5", "-salt", "rounds=1000$salt", &password(user, changes)]);
        let hash = String::from_utf8(openssl.output().expect("openssl").stdout).unwrap();
        self.set("users/passwd", user, Some(format!("{user} {}", hash.trim())));
    }

    fn set_alias(&mut self, person: &str, owner: &str) {
        let domain = self.site.domain;
        let alias = format!("{person}.alias");
        let line = format!("{alias}: {owner}@{domain}");
        self.set(&format!("domains/{domain}/aliases"), &alias, Some(line));
    }

    /// Sends one message to a person's address, and one to their alias.
    fn write_to(&mut self, Person { name: person, story }: &Person) {
        self.circumstances.clone_from(story);
        for suffix in ["", ".alias"] {
            let to = format!("{person}{suffix}@{}", self.site.domain);
            let mail = self.plain_mail(Sender::Stranger, "dora@far.example", &to);
            self.send(mail);
        }
    }

    /// Logs in with the password of that number, and writes to a colleague.
    fn write_as(&mut self, Person { name: person, story }: &Person, changes: usize) {
        self.circumstances.clone_from(story);
        self.write_with(person, password(person, changes));
    }

    pub(super) fn write_with(&mut self, person: &str, password: String) {
        let colleague = self.site.users[0];
        let from = format!("{person}@{}", self.site.domain);
        let to = format!("{colleague}@{}", self.site.domain);
        let mut mail = self.plain_mail(Sender::User(colleague), &from, &to);
        mail.client.login = Some((person.to_owned(), password));
        // Each wrong password costs a pause. A node limits the sessions of one address.
        mail.may_overlap = true;
        mail.client.address = format!("192.0.2.{}", 100 + self.steps.len() % 100);
        self.send(mail);
    }
}
