//! The kinds of mail besides ordinary messages: who holds each, what is decided about it, and who
//! must get what.
//!
//! The case of a message is part of its subject and its sender. So the moderator, the operator and
//! the scanner know what to do from what the relay shows them.

use std::{collections::BTreeMap, fmt};

use rand::{Rng, RngExt as _, seq::IndexedRandom as _};

use super::{
    DOMAINS, domain,
    lists::{self, AUTHOR, List, MANAGER, MODERATOR},
    recipient,
};
use crate::checker::{Fate, History, Item, body_hash};

/// The hurdle between a message and its recipients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Nothing: it is a post to open lists.
    Open,
    /// Nothing: it goes to `LIST-request`, and from there to the manager.
    Request,
    /// A list holds it, and its moderator answers by mail.
    Moderator,
    /// A list holds it, and the operator decides.
    ListOperator,
    /// The policy holds it, and the operator decides.
    Policy,
    /// The scanner finds something, or nothing. After an `outage`, only when it is asked again.
    Scanner { finds: Finding, outage: bool },
}

/// What the scanner finds in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Clean,
    /// The message is held for the operator.
    Macros,
    /// The message is refused, or stays held for the operator if it was accepted unchecked.
    Virus,
}

/// One way through the relay, such as a post that its moderator rejects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// How often the case is chosen, relative to the others.
    weight: u32,
    pub(crate) gate: Gate,
    /// The fate of the recipients behind the gate.
    pub(crate) fate: Fate,
}

const fn case(name: &'static str, weight: u32, gate: Gate, fate: Fate) -> Case {
    Case { name, weight, gate, fate }
}

const fn scanner(finds: Finding, outage: bool) -> Gate {
    Gate::Scanner { finds, outage }
}

static CASES: [Case; 16] = [
    case("post", 10, Gate::Open, Fate::Delivered),
    case("request", 2, Gate::Request, Fate::Delivered),
    case("approved", 2, Gate::Moderator, Fate::Released),
    case("rejected", 2, Gate::Moderator, Fate::Returned),
    case("discarded", 1, Gate::Moderator, Fate::Dropped),
    case("post_released", 1, Gate::ListOperator, Fate::Released),
    case("post_dropped", 1, Gate::ListOperator, Fate::Dropped),
    case("held_released", 3, Gate::Policy, Fate::Released),
    case("held_dropped", 1, Gate::Policy, Fate::Dropped),
    case("held_bounced", 1, Gate::Policy, Fate::Returned),
    case("clean", 8, scanner(Finding::Clean, false), Fate::Released),
    case("virus", 1, scanner(Finding::Virus, false), Fate::Dropped),
    case("macros_released", 2, scanner(Finding::Macros, false), Fate::Released),
    case("macros_dropped", 1, scanner(Finding::Macros, false), Fate::Dropped),
    case("clean_later", 2, scanner(Finding::Clean, true), Fate::Released),
    case("virus_later", 1, scanner(Finding::Virus, true), Fate::Dropped),
];

/// Chooses one of the cases that fit.
pub(crate) fn choose(rng: &mut impl Rng, fits: impl Fn(&Case) -> bool) -> Option<&'static Case> {
    CASES.choose_weighted(rng, |case| if fits(case) { case.weight } else { 0 }).ok()
}

impl Case {
    /// Whether it must be sent to the address at which a node checks the content.
    pub(crate) fn is_checked(&self) -> bool {
        matches!(self.gate, Gate::Policy | Gate::Scanner { .. })
    }

    pub(crate) fn needs_outage(&self) -> bool {
        matches!(self.gate, Gate::Scanner { outage: true, .. })
    }
}

/// Names a message and its case, in one word: `chaos-ROUND-NUMBER-CASE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag {
    pub(crate) round: u64,
    pub(crate) number: u64,
    pub(crate) case: &'static Case,
}

/// The envelope of a message, and what must come of it.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) recipients: Vec<String>,
    expected: Vec<ExpectedItem>,
}

/// A final recipient of a message.
#[derive(Debug)]
struct ExpectedItem {
    address: String,
    /// What is appended to the text. It is `None` for a list's letter, which has its own text.
    ending: Option<String>,
    fate: Fate,
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chaos-{}-{}-{}", self.round, self.number, self.case.name)
    }
}

impl Tag {
    /// Finds the first tag in a text.
    pub(crate) fn find(text: &str) -> Option<Self> {
        text.split("chaos-").skip(1).find_map(|rest| {
            let mut parts = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let round = parts.next()?.parse().ok()?;
            let number = parts.next()?.parse().ok()?;
            let name = parts.next()?;
            Some(Self { round, number, case: CASES.iter().find(|case| case.name == name)? })
        })
    }

    /// The envelope sender. It is the same item as the author, because a list writes to it if it
    /// had to replace `From`, as after a timeout of the DNS.
    pub(crate) fn sender(&self) -> String {
        AUTHOR.replacen('@', &format!(".{self}@"), 1)
    }

    /// Chooses the recipients.
    pub(crate) fn plan(&self, rng: &mut impl Rng) -> Plan {
        let Case { gate, fate, .. } = *self.case;
        let mut plan = Plan::default();
        // The fate of other recipients. A list holds only its own copy.
        let beside = if self.case.is_checked() { fate } else { Fate::Delivered };
        match gate {
            Gate::Open => plan.post_openly(rng, fate),
            Gate::Request => {
                plan.recipients.push(lists::OPEN[0].address("-request"));
                plan.expect(MANAGER.to_owned(), Some(String::new()), fate);
            }
            Gate::Moderator | Gate::ListOperator => {
                plan.expect(MODERATOR.to_owned(), None, Fate::Delivered);
                if fate == Fate::Returned {
                    // A list sends no bounce, but a letter to the author.
                    plan.expect(AUTHOR.to_owned(), None, Fate::Released);
                    plan.post(&lists::MODERATED, Fate::Dropped);
                } else {
                    plan.post(&lists::MODERATED, fate);
                }
                if rng.random_ratio(1, 3) {
                    plan.post_openly(rng, beside);
                }
            }
            // The bounce of a post would name the list, and not its members.
            Gate::Policy | Gate::Scanner { .. } => {
                if fate != Fate::Returned && rng.random_ratio(1, 4) {
                    plan.post_openly(rng, fate);
                }
            }
        }
        if plan.recipients.is_empty() || rng.random_ratio(1, 3) {
            let domain = domain(rng.random_range(1..=DOMAINS));
            let address = format!("r0.{}@{domain}", self.number);
            plan.recipients.push(address.clone());
            plan.expect(address, Some(String::new()), beside);
        }
        plan
    }
}

impl Plan {
    /// Adds the items of a message with this body to a history, and returns them.
    pub(crate) fn offer(&self, history: &mut History, message: u64, body: &[u8]) -> Vec<Item> {
        let mut hashes = BTreeMap::new();
        let mut items = Vec::new();
        for ExpectedItem { address, ending, fate } in &self.expected {
            let Some(recipient) = recipient(address) else { continue };
            let item = Item { message, recipient };
            let hash = ending.as_ref().map(|ending| {
                *hashes
                    .entry(ending)
                    .or_insert_with(|| body_hash(&[body, ending.as_bytes()].concat()))
            });
            history.expect(item, hash, *fate);
            items.push(item);
        }
        items
    }

    fn expect(&mut self, address: String, ending: Option<String>, fate: Fate) {
        self.expected.push(ExpectedItem { address, ending, fate });
    }

    /// Adds one or more of the open lists.
    fn post_openly(&mut self, rng: &mut impl Rng, fate: Fate) {
        let count = rng.random_range(1..=lists::OPEN.len());
        lists::OPEN.sample(rng, count).for_each(|list| self.post(list, fate));
    }

    fn post(&mut self, list: &List, fate: Fate) {
        self.recipients.push(list.address(""));
        for &member in list.members {
            self.expect(member.to_owned(), Some(list.ending()), fate);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn tag_is_found_in_senders_and_quotations() {
        for case in &CASES {
            let tag = Tag { round: 2, number: 17, case };
            assert_eq!(Tag::find(&tag.sender()), Some(tag));
            assert_eq!(Tag::find(&format!("chaos-1 your message \"[board] {tag}\".")), Some(tag));
        }
    }

    #[test]
    fn no_two_expected_addresses_are_the_same_item() {
        let mut rng = StdRng::seed_from_u64(1);
        for case in CASES.iter().cycle().take(1_000) {
            let plan = Tag { round: 1, number: 1, case }.plan(&mut rng);
            let numbers = plan.expected.iter().filter_map(|item| recipient(&item.address));
            assert_eq!(numbers.collect::<BTreeSet<_>>().len(), plan.expected.len(), "{plan:?}");
            assert!(!plan.recipients.is_empty());
        }
    }
}
