//! The work that both sides get. It depends only on the seed, the site and the old policy.

mod addresses;
mod choices;
mod content;
mod day;
mod dice;
mod families;
mod flaws;
mod header;
mod mail;
mod step;
mod waiting;

use std::{collections::BTreeSet, fs};

use ppsw_tests::{
    corpus::normalise,
    envelopes,
    folders::files_below,
    recipes::{self, Block},
};

use self::{addresses::Addresses, mail::Sender};
pub(crate) use self::{dice::Dice, mail::Mail, step::Step};
use crate::{
    policy::Policy,
    sites::{Part, Site, Source},
    world::hosts::{TROUBLED, UNUSUAL},
};

/// Each message has this word in its header, followed by the position of its step in four digits.
const TOKEN: &str = "step-no-";

const MESSAGES_FOR_A_RECIPE: usize = 7;

/// The settings of the lists, which get them in turn. Batched notices would depend on time.
const LIST_SETTINGS: [&str; 4] = [
    "footer: To leave, write to the managers.",
    "prefix: [club]|footer: Grüße von der Liste\\nhttps://far.example/?a=1&b=<2>|replies: list",
    "posting: members|subscription: open|description: Members only|footer: Members only",
    "prefix: [größe]|automatic: hold|subscription: approved|size: 3",
];

/// Finds the step that has sent a message, also in a bounce or in a notice that quotes it.
pub(crate) fn step_in(text: &str) -> Option<usize> {
    text.split_once(TOKEN)?.1.get(..4)?.parse().ok()
}

struct Generator<'a> {
    site: &'a Site,
    dice: Dice,
    addresses: Addresses,
    steps: Vec<Step>,
    /// The operator's actions that concern the next messages.
    circumstances: String,
}

pub(crate) fn generate(site: &Site, policy: &Policy, seed: u64) -> Vec<Step> {
    let mut generator = Generator {
        site,
        dice: Dice::new(seed, &site.name),
        addresses: Addresses::of(site, policy),
        steps: Vec::new(),
        circumstances: String::new(),
    };
    generator.set_up();
    for part in site.parts {
        match part {
            Part::Recipes => policy.recipes.iter().for_each(|one| generator.follow_recipe(one)),
            Part::Ordinary(count) => generator.send_ordinary_mail(*count),
            Part::Envelopes(count) => generator.send_envelopes(*count, seed),
            Part::Posts(count) => generator.post_to_lists(*count),
            Part::Samples => generator.send_samples(),
            Part::Turnover => generator.change_tables_twice(),
            Part::Commands => generator.use_commands_and_roll_back(),
            Part::Flaws => generator.send_flawed_bodies(),
            Part::Pauses => generator.pause_and_go_on(),
            Part::StandingRules => generator.use_standing_rules(),
            Part::Choices => generator.choose_and_change(),
            Part::Families => generator.send_over_both_families(),
            Part::TroubledHosts => generator.try_troubled_hosts(),
        }
    }
    generator.steps
}

impl Generator<'_> {
    fn set_up(&mut self) {
        for user in self.site.users {
            self.set_password(user, 0);
        }
        for (list, settings) in
            self.addresses.lists.clone().iter().zip(LIST_SETTINGS.iter().cycle())
        {
            for line in settings.split('|').chain(["notices: each"]) {
                let key = line.split(':').next().unwrap();
                self.set(&format!("lists/{}/settings", list.name), key, Some(line.to_owned()));
            }
        }
        self.command("policy check .");
        self.steps.push(Step::Push);
        self.steps.push(Step::Sign(self.site.domain));
    }

    fn send_ordinary_mail(&mut self, count: usize) {
        for _ in 0..count {
            let mail = self.ordinary_mail();
            self.send(mail);
        }
        self.end_round();
        for _ in 0..count / 20 {
            let address = self.own_address();
            self.command(&format!("route '{address}'"));
        }
    }

    fn send_envelopes(&mut self, count: u64, seed: u64) {
        let Source::Postfix(folder) = &self.site.source else { panic!("this is no import") };
        let zone = fs::read_to_string(folder.with_file_name("dns.txt")).unwrap();
        for envelope in envelopes::generate(folder, &zone, count, seed) {
            self.send_envelope(&envelope);
        }
        self.end_round();
    }

    /// Sends a few messages after each change, most of them for the addresses that the recipe names.
    fn follow_recipe(&mut self, section: &str) {
        let heading = section.lines().next().unwrap();
        self.circumstances = format!("has followed the recipes up to \"{heading}\"");
        self.steps.push(Step::Recipe(heading.to_owned()));
        self.steps.push(Step::Push);
        let named = addresses::named_in(section);
        let blocks = recipes::blocks(section);
        for Block { code, .. } in blocks.iter().filter(|block| block.language == "console") {
            for line in code.lines().filter_map(|line| line.strip_prefix("$ ppswctl ")) {
                self.command(line);
            }
            for _ in 0..MESSAGES_FOR_A_RECIPE {
                let sender = self.sender();
                let mut from = self.address_of(sender);
                let mut to = self.recipient(sender);
                if !named.is_empty() {
                    match self.dice.deal("role of a named address", &["to", "to", "from", ""]) {
                        "to" => to = self.dice.pick(&named),
                        "from" => from = self.dice.pick(&named),
                        _ => {}
                    }
                }
                let mail = self.mail(sender, &from, &[to]);
                self.send(mail);
            }
            self.end_round();
        }
    }

    fn post_to_lists(&mut self, count: usize) {
        let domain = self.site.lists_domain.unwrap();
        for _ in 0..count {
            let list = self.dice.deal("list", &self.addresses.lists);
            let suffix = if self.dice.one_in(5) {
                let suffixes = "request subscribe unsubscribe owner moderators bounces outgoing";
                format!("-{}", self.dice.deal("suffix", &Vec::from_iter(suffixes.split(' '))))
            } else {
                String::new()
            };
            let sender = self.sender();
            let from = if sender == Sender::OwnMachine && !list.members.is_empty() {
                self.dice.pick(&list.members)
            } else {
                self.address_of(sender)
            };
            let mail = self.mail(sender, &from, &[format!("{}{suffix}@{domain}", list.name)]);
            self.send(mail);
        }
        self.end_round();
    }

    /// Sends each message in `PPSW_SAMPLES` to a list, or else inwards and outwards.
    fn send_samples(&mut self) {
        let Some(folder) = std::env::var_os("PPSW_SAMPLES") else { return };
        let mut files = BTreeSet::from_iter(files_below(folder.as_ref()));
        files.retain(|file| file.extension().is_some_and(|extension| extension == "eml"));
        let user = format!("{}@{}", self.site.users[0], self.site.domain);
        let ways = match self.site.lists_domain {
            Some(domain) => {
                let list = format!("{}@{domain}", self.addresses.lists[1].name);
                vec![(Sender::OwnMachine, user.as_str(), list)]
            }
            None => vec![
                (Sender::Stranger, "dora@far.example", user.clone()),
                (Sender::OwnMachine, &user, "dora@far.example".to_owned()),
            ],
        };
        for file in files {
            for (sender, from, to) in &ways {
                let mut mail = self.plain_mail(*sender, from, to);
                mail.shape = format!("the sample {}", file.file_name().unwrap().display());
                mail.content = format!("X-Test-Id: {}\r\n", self.token()).into_bytes();
                mail.content.extend(normalise(&fs::read(&file).unwrap()));
                self.send(mail);
            }
        }
        self.end_round();
    }

    fn try_troubled_hosts(&mut self) {
        let from = self.address_of(Sender::OwnMachine);
        for domain in TROUBLED.map(|(name, ..)| name).iter().chain(&UNUSUAL) {
            let mail = self.plain_mail(Sender::OwnMachine, &from, &format!("dora@{domain}"));
            self.send(mail);
        }
        self.end_round();
    }

    fn end_round(&mut self) {
        self.steps.extend([Step::Look("at once"), Step::EmptyQueue]);
    }

    /// Returns the token for the message of the next step.
    fn token(&self) -> String {
        format!("{TOKEN}{:04}", self.steps.len())
    }

    fn send(&mut self, mail: Mail) {
        self.steps.push(Step::Send(Box::new(mail)));
    }

    fn command(&mut self, line: &str) {
        self.steps.push(Step::Command(line.to_owned()));
    }

    fn set(&mut self, table: &str, key: &str, line: Option<String>) {
        self.steps.push(Step::Set { table: table.to_owned(), key: key.to_owned(), line });
    }
}
