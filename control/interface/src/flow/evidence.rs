//! Weighs waiting and bounced mail by what it says about its next hop.
//!
//! An [`Obstacle`] is what the deliverer has recorded about a failure. Bounces are weighed as they
//! happen ([`of_bounces`]), and waiting mail from the queue's totals at each census ([`Waiting`]).

use std::{collections::BTreeMap, time::Duration};

use ppsw_base::{Blame, HopKind, MessageId, NextHop, Obstacle, Status, UnixMs};
use ppsw_proto::control::FlowStep;
use ppsw_spool::queue::{ClassTotal, QueuedMessage, RecipientState};

use super::counts::{Counts, EXAMPLES_MAX, Example, Fate, Trouble, Weight, checksum, window_start};

/// Greylisting ends within this time, so a deferral that lasts longer is something else.
const GREYLISTING_MAX: Duration = Duration::from_secs(3_600);

/// The most domains that are counted. There has to be a limit, as strangers can make them up.
pub(super) const NAMES_MAX: usize = 2_000;

/// The subject and the detail of the status of a full mailbox (RFC 3463 §3.3).
const MAILBOX_FULL: (u16, u16) = (2, 2);

/// The subject and the detail of the status of a wrong password (RFC 4954 §6).
const WRONG_CREDENTIALS: (u16, u16) = (7, 8);

/// The subjects of the statuses that concern an address or its mailbox (RFC 3463 §3.2 and §3.3).
const MAILBOX_SUBJECTS: [u16; 2] = [1, 2];

/// The subject of the statuses that give a reason of policy (RFC 3463 §3.8).
const POLICY_SUBJECT: u16 = 7;

/// Messages of one sender.
#[derive(Clone, Copy)]
struct Mail<'a> {
    /// The envelope sender, which is empty for a bounce.
    sender: &'a str,
    /// Whether the sender belongs to this site.
    is_own: bool,
    age: Duration,
}

impl Mail<'_> {
    /// Returns `None` if the failure says nothing about the hop.
    fn weight(self, obstacle: &Obstacle) -> Option<Weight> {
        let codes = obstacle.status.subject_and_detail();
        let is_ours = obstacle.hop.kind != HopKind::ForeignDomain;
        let is_about_mailbox = codes.0 == MAILBOX_FULL.0;
        let good =
            if self.is_own && is_ours && !is_about_mailbox { Weight::Own } else { Weight::Good };
        Some(match obstacle.blame {
            Blame::Hop if obstacle.hop.kind == HopKind::Named => Weight::Proof,
            // Strangers choose where bounces go.
            _ if self.sender.is_empty() => return None,
            // The records know whether the domain has accepted mail before.
            Blame::Hop if codes.0 != POLICY_SUBJECT => Weight::NewDomain,
            Blame::Hop | Blame::Mailbox => good,
            Blame::Message if obstacle.status.is_permanent() => Weight::Unsure,
            Blame::Message
                if self.is_own && self.age >= GREYLISTING_MAX && codes != MAILBOX_FULL =>
            {
                good
            }
            Blame::Message => Weight::Junk,
        })
    }
}

pub(super) const fn step_of(hop: &NextHop) -> FlowStep {
    match hop.kind {
        HopKind::Named => FlowStep::Store,
        HopKind::OwnDomain => FlowStep::OwnDomain,
        HopKind::ForeignDomain => FlowStep::ForeignDomain,
    }
}

fn id_of(message: MessageId) -> u32 {
    let MessageId { second, counter, node } = message;
    crc32c::crc32c([second, counter, node.into()].map(u64::to_be_bytes).as_flattened())
}

/// Returns the number by which the messages of strangers are told apart. A mailbox that is deleted or
/// broken gets mail from many of them, which counts as one message.
fn id_for_stranger(sender: &str, obstacle: &Obstacle) -> u32 {
    let (subject, _) = obstacle.status.subject_and_detail();
    match obstacle.blame {
        Blame::Mailbox if MAILBOX_SUBJECTS.contains(&subject) => obstacle.mailbox,
        Blame::Mailbox => checksum(sender) ^ obstacle.mailbox,
        Blame::Message | Blame::Hop => checksum(sender),
    }
}

/// Returns the troubles that the bounced addresses of one message stand for.
pub(super) fn of_bounces<'o>(
    message: &QueuedMessage,
    obstacles: impl Iterator<Item = &'o Obstacle>,
    now: UnixMs,
) -> Vec<(&'o NextHop, Trouble)> {
    let sender = &message.envelope.sender;
    let mail = Mail { sender, is_own: message.is_from_own_sender(), age: Duration::ZERO };
    let mut message_id = None;
    let mut troubles = Vec::new();
    // Mail that expires has long been counted as waiting, and says nothing new.
    for obstacle in obstacles.filter(|it| it.status.is_permanent()) {
        let Some(weight) = mail.weight(obstacle) else { continue };
        let id = *message_id.get_or_insert_with(|| {
            // However many messages bounce at one full mailbox, they say little about the hop.
            let is_full = obstacle.status.subject_and_detail() == MAILBOX_FULL;
            if mail.is_own && !is_full {
                id_of(message.id)
            } else {
                id_for_stranger(sender, obstacle)
            }
        });
        let detail = format!("it bounces with the status {}", obstacle.status);
        troubles.push((&obstacle.hop, Trouble::new(Fate::Lost, weight, id, now, detail)));
    }
    troubles
}

/// The mail in the queue.
#[derive(Debug, Default)]
pub struct Waiting {
    /// Deferred mail, by its step and the name of its next hop.
    pub(super) deferred: BTreeMap<(FlowStep, String), Counts>,
    /// Mail whose first attempt has not ended, by the domain that its client has written.
    pub(super) untried: BTreeMap<String, Trouble>,
    /// For such domains, a next hop that has deferred good mail within the window.
    pub(super) deferring: BTreeMap<String, NextHop>,
}

/// A class of queued messages, of which `recent` have arrived within the window.
struct Queued<'a> {
    total: &'a ClassTotal,
    recent: u64,
}

impl Waiting {
    /// Adds a class, which is a set of similar messages that the queue counts together. Held mail
    /// is left out, because it was counted at its entrance, or an operator wants it so.
    pub fn add(&mut self, total: &ClassTotal, recent: u64, now: UnixMs) {
        let class = &*total.class;
        if class.is_held {
            return;
        }
        let queued = Queued { total, recent };
        let age = now.since(total.first_received);
        let mail = Mail { sender: &class.sender, is_own: class.is_from_own_sender, age };

        for obstacle in &class.obstacles {
            let Some(weight) = mail.weight(obstacle) else { continue };
            // One stranger can send any amount of mail to one broken mailbox.
            let counts_once = !mail.is_own && weight != Weight::Proof;
            let mut trouble = queued.trouble(weight, counts_once, describe(obstacle));
            // Recipients that have failed in the same way share an obstacle.
            if class.obstacles.len() == 1 && obstacle.blame == Blame::Hop {
                trouble.count *= class.recipients.iter().map(|(_, count)| count).sum::<u64>();
            }
            if let [(recipients, _)] = &class.recipients[..]
                && weight >= Weight::NewDomain
                && total.latest >= window_start(now)
                && self.deferring.len() < NAMES_MAX
            {
                self.deferring.insert(recipients.domain.to_lowercase(), obstacle.hop.clone());
            }
            let key = (step_of(&obstacle.hop), obstacle.hop.name.clone());
            self.deferred.entry(key).or_default().add_trouble(&trouble);
        }

        for (recipients, count) in &class.recipients {
            if recipients.state == RecipientState::New && !class.sender.is_empty() {
                let mut trouble = queued.trouble(Weight::Good, false, String::new());
                trouble.count *= count;
                let entry = self.untried.entry(recipients.domain.to_lowercase());
                entry.and_modify(|all| all.add(&trouble)).or_insert(trouble);
            }
        }
        self.limit();
    }

    /// Keeps the next hops that the policy names, and the domains with the most mail.
    fn limit(&mut self) {
        if self.deferred.len() > NAMES_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.deferred));
            all.sort_by_key(|((step, _), counts)| {
                let amount: u64 = counts.troubles.iter().map(|it| it.count).sum();
                (*step != FlowStep::ForeignDomain, amount)
            });
            self.deferred.extend(all.into_iter().rev().take(NAMES_MAX / 2));
        }
        if self.untried.len() > NAMES_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.untried));
            all.sort_by_key(|(_, trouble)| trouble.first);
            self.untried.extend(all.into_iter().take(NAMES_MAX / 2));
        }
    }
}

impl Queued<'_> {
    fn trouble(&self, weight: Weight, counts_once: bool, detail: String) -> Trouble {
        let ClassTotal { class, first, first_received, latest, messages, .. } = self.total;
        let mut examples = Vec::new();
        if counts_once {
            let id = class.obstacles.first().map_or(0, |it| id_for_stranger(&class.sender, it));
            examples.push(Example { id, at: *latest });
        } else {
            // The class knows only its first id, and the times of its first and last message.
            let examples_count = (*messages).min(EXAMPLES_MAX as u64);
            for number in 0..examples_count {
                let is_later = number > 0 && number + self.recent.max(1) >= examples_count;
                let at = if is_later { *latest } else { *first_received };
                examples.push(Example { id: id_of(*first).wrapping_add(number as u32), at });
            }
        }
        Trouble {
            fate: Fate::Queued,
            weight,
            count: if counts_once { self.recent.min(1) } else { self.recent },
            first: *first_received,
            last: *latest,
            detail,
            examples,
        }
    }
}

fn describe(obstacle: &Obstacle) -> String {
    let status = obstacle.status;
    let refuses_login =
        obstacle.blame == Blame::Hop && status.subject_and_detail() == WRONG_CREDENTIALS;
    match status {
        Status::NO_ANSWER => "connections fail".to_owned(),
        Status::DIRECTORY => "DNS lookups fail".to_owned(),
        _ if refuses_login => "it refuses our login".to_owned(),
        _ => format!("attempts fail with the status {status}"),
    }
}
