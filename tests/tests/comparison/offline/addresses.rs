//! Makes addresses from the words of a policy, in usual and unusual spellings.

use std::{collections::BTreeSet, sync::LazyLock};

use regex::Regex;

use super::policy::{Policy, Statement};
use crate::work::Dice;

/// The people of the frame, and somebody whom it does not know.
const PEOPLE: [&str; 4] = ["anna", "ben", "club", "zoe"];

/// Odd spellings of a piece of a local part, in which `~` stands for a name.
const SPELLINGS: [&str; 38] = [
    "-~",
    "--~",
    "~-",
    "~-request",
    "-",
    "+~",
    "~+",
    "~+tag",
    "~+a+b",
    "+15550100",
    "~=far.example",
    "~_",
    "~.berg",
    ".~",
    "~.",
    "~..berg",
    ".",
    "..",
    "~/sales",
    "/~",
    "../~",
    "/G=~/S=berg/",
    "~%far.example",
    "far.example!~",
    "100%",
    "o'~",
    "~&ben",
    "|~",
    "#~",
    "{~}",
    "$1",
    "550",
    "5.1.1",
    "~ü",
    "~ berg",
    "~,ben",
    "~@far.example",
    "~-with-a-name-that-just-fits-the-limit-of-a-local-part-in-smtp",
];

const LABELS: [&str; 5] = ["lab", "a.b", "LAB", "bücher", "x-1"];

const DOMAINS: [&str; 10] = [
    "example.edu",
    "far.example",
    "old.example",
    "lab.example.edu",
    "lists.example.edu",
    "bücher.example",
    "gone.example",
    "broken.example",
    "[192.0.2.1]",
    "localhost",
];

/// The number of odd spellings that each star of a shape gets.
const SPELLINGS_PER_STAR: usize = 8;

/// Addresses that a policy treats alike. Each `*` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape {
    local: String,
    domain: String,
}

/// Returns the shapes that the patterns, affixes, lists and keys of a policy describe.
pub(super) fn shapes(policy: &Policy) -> Vec<Shape> {
    let mut shapes = BTreeSet::from_iter(policy.statements.iter().flat_map(shapes_of));
    if !shapes.iter().any(|shape| shape.local.contains('*')) {
        shapes.insert(Shape::new("*@example.edu"));
    }
    Vec::from_iter(shapes)
}

fn shapes_of(statement: &Statement) -> Vec<Shape> {
    static OPTION: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"([a-z-]+)[= ]#?"([^"]*)""#).unwrap());
    if statement.is_table_entry() {
        let folder = statement.place.strip_prefix("domains/").and_then(|rest| rest.split_once('/'));
        let domain = folder.map_or("example.edu", |(domain, _)| domain);
        return vec![Shape::of_key(statement.first_word(), domain)];
    }
    let mut patterns = Vec::new();
    let mut domain = "example.edu";
    for (_, [name, value]) in OPTION.captures_iter(&statement.text).map(|found| found.extract()) {
        for item in value.split(' ').filter(|item| !item.contains('{')) {
            let item = item.trim_start_matches('!');
            match name {
                "domains" => {
                    domain = item;
                    patterns.push(format!("*@{domain}"));
                }
                "address" | "senders" if item.contains('@') => patterns.push(item.to_owned()),
                "masquerade" => patterns.push(format!("*@*.{item}")),
                "local-parts" => patterns.push(format!("{item}@{domain}")),
                "local-part-prefix" => patterns.push(format!("{item}*@{domain}")),
                "local-part-suffix" => patterns.push(format!("*{item}@{domain}")),
                "recipient_delimiter" => {
                    patterns
                        .extend(item.chars().map(|delimiter| format!("*{delimiter}*@{domain}")));
                }
                _ => {}
            }
        }
    }
    patterns.iter().map(|pattern| Shape::new(pattern)).collect()
}

impl Shape {
    /// Reads a pattern with stars, or a simple regular expression.
    pub(super) fn new(pattern: &str) -> Self {
        static VARIABLE_PART: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r"\([^)]*\)\??|\[[^]]*\][*+]|\.\*").unwrap());
        let mut pattern = pattern.to_owned();
        if pattern.contains('^') {
            pattern = VARIABLE_PART.replace_all(pattern.trim_matches('/'), "*").into_owned();
            pattern = pattern.replace(['^', '$', '\\'], "");
        }
        let (local, domain) = pattern.rsplit_once('@').expect("each pattern has an @");
        let local = if local.is_empty() { "*" } else { local };
        let domain = if domain.is_empty() || domain.starts_with('+') { "*" } else { domain };
        Self { local: local.to_owned(), domain: domain.to_owned() }
    }

    /// Reads the key of a table, which is a pattern, a local part or a domain.
    fn of_key(key: &str, domain: &str) -> Self {
        if key.contains('@') {
            Self::new(key)
        } else if key.starts_with('.') {
            Self::new(&format!("*@*{key}"))
        } else if key.contains('.') {
            Self::new(&format!("*@{key}"))
        } else {
            Self::new(&format!("{key}@{domain}"))
        }
    }

    /// Returns addresses that are unusual in at most one way.
    pub(super) fn addresses(&self, dice: &mut Dice) -> Vec<String> {
        let stars = self.local.matches('*').count();
        let plain = self.local_part(None, dice);
        let domain = self.domain(dice);
        let mut addresses = vec![
            format!("{plain}@{domain}"),
            format!("\"{plain}\"@{domain}"),
            format!("{plain}@{domain}").to_uppercase(),
            format!("{plain}+tag@{domain}"),
            format!("{plain}@{}", dice.deal("any domain", &DOMAINS)),
            dice.deal("odd ending", &["~", "~@example.edu.", "~@"]).replace('~', &plain),
        ];
        for star in 0..stars {
            let mut pieces = Vec::from(["", "", "~", "~", "~"]);
            pieces.extend((0..SPELLINGS_PER_STAR).map(|_| dice.deal("spelling", &SPELLINGS)));
            for piece in pieces {
                let local = self.local_part(Some((star, piece)), dice);
                addresses.push(format!("{}@{}", quoted_if_necessary(&local), self.domain(dice)));
            }
        }
        addresses
    }

    /// Puts a name into each star, except for the one whose position and spelling are given.
    fn local_part(&self, odd_star: Option<(usize, &str)>, dice: &mut Dice) -> String {
        let mut pieces = self.local.split('*');
        let mut local = pieces.next().unwrap_or_default().to_owned();
        for (star, written) in pieces.enumerate() {
            let odd = odd_star.filter(|(position, _)| *position == star);
            let spelling = odd.map_or("~", |(_, spelling)| spelling);
            local += &spelling.replace('~', dice.deal("person", &PEOPLE));
            local += written;
        }
        local
    }

    fn domain(&self, dice: &mut Dice) -> String {
        match self.domain.as_str() {
            "*" if dice.one_in(3) => dice.deal("any domain", &DOMAINS).to_owned(),
            "*" => dice.deal("usual domain", &DOMAINS[..4]).to_owned(),
            domain => domain.replace('*', dice.deal("label", &LABELS)),
        }
    }
}

/// Stray dots get no quotes, because real clients send them that way.
fn quoted_if_necessary(local: &str) -> String {
    if local.is_empty() || local.contains([' ', ',', '@']) {
        format!("\"{local}\"")
    } else {
        local.to_owned()
    }
}

#[test]
fn shapes_follow_from_the_words_of_a_policy() {
    let policy = Policy::parse(
        r##"rewrite: address #"^bug-([0-9]*)@a\.example$"# to="{1}@b.example"
            router: accept "x" domains="c.example" local-part-suffix="-owner =*"
            domains/d.example/aliases: club: anna"##,
    );
    let found = shapes(&policy).into_iter().map(|one| format!("{}@{}", one.local, one.domain));
    let expected =
        ["*@c.example", "*-owner@c.example", "*=*@c.example", "bug-*@a.example", "club@d.example"];
    assert_eq!(Vec::from_iter(found), expected);
}
