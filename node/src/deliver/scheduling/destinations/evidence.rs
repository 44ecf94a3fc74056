//! Finds the narrowest set of mail that explains the recent refusals of a destination. Pure.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::Reason;
use ppsw_mail::{
    message::Status,
    smtp::{
        ServerReply,
        scope::{Limit, Scope, Step},
    },
};

use super::pattern::{DOMAIN, HOST, Mask, PARTS, Pattern, RECIPIENT, SENDER, bit};
use crate::client::down::MessageKey;

/// A trouble stops being about one sender, recipient, domain or host when this many have had it.
const UNRELATED_MIN: usize = 3;

/// The refusals that are remembered, and for how long.
const WITNESSES_MAX: usize = 64;
const WITNESS_TIME: Duration = Duration::from_secs(60);

const TO_DOMAIN: Mask = bit(HOST) | bit(DOMAIN);
const TO_RECIPIENT: Mask = TO_DOMAIN | bit(RECIPIENT);

/// The possible extents of a trouble, beginning with the widest.
const EXTENTS: [Mask; 8] = [
    0,
    bit(HOST),
    bit(SENDER),
    bit(HOST) | bit(SENDER),
    TO_DOMAIN,
    TO_DOMAIN | bit(SENDER),
    TO_RECIPIENT,
    TO_RECIPIENT | bit(SENDER),
];

/// The codes by which refusals of the same kind are recognised. Their texts differ, because they contain ids and addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Signature {
    pub(super) code: u16,
    pub(super) status: Status,
}

impl Signature {
    pub(super) const fn of(reason: Reason) -> Option<Self> {
        match reason {
            Reason::Reply { code, status } => Some(Self { code, status }),
            _ => None,
        }
    }
}

/// A temporary refusal.
#[derive(Clone, Debug)]
pub(super) struct Witness {
    /// The parts of the mail that the server had seen.
    pub(super) mail: Pattern,
    pub(super) message: MessageKey,
    pub(super) signature: Signature,
    /// The parts beyond which the trouble cannot extend.
    fixed: Mask,
    /// The reply is known to be a limit on all this mail.
    pub(super) is_limit: bool,
    /// The host has refused a connection, or their number.
    pub(super) is_of_connection: bool,
    /// The reply names our IP address, so it says nothing about other addresses.
    pub(super) is_of_source: bool,
    /// The message waits for its retry schedule, unless it is woken.
    pub(super) sleeps: bool,
    pub(super) at: Instant,
    /// One bit for each of the [`EXTENTS`] within which other mail has succeeded since.
    refuted: u8,
}

impl Witness {
    /// Returns `None` if the reply is known to say nothing about other mail.
    pub(super) fn new(
        mail: &Pattern<&str>,
        message: MessageKey,
        reply: &ServerReply,
        at: Instant,
    ) -> Option<Self> {
        let ServerReply { step, code, status, .. } = *reply;
        let meaning = reply.meaning();
        let fixed = match meaning.scope {
            _ if !meaning.is_known => 0,
            Scope::Message | Scope::Recipient => return None,
            Scope::Sender => bit(SENDER),
            Scope::Domain => TO_DOMAIN,
            Scope::Host | Scope::Source | Scope::Provider => 0,
        };
        let is_of_connection = step == Step::Connect || meaning.limit == Some(Limit::Connections);
        let seen = match step {
            _ if is_of_connection => bit(HOST),
            Step::Mail => bit(HOST) | bit(SENDER),
            _ => Mask::MAX,
        };
        Some(Self {
            mail: mail.keeping(seen),
            message,
            signature: Signature { code, status },
            fixed,
            is_limit: meaning.is_known && meaning.limit.is_some(),
            is_of_connection,
            is_of_source: reply.names_our_address(),
            sleeps: false,
            at,
            refuted: 0,
        })
    }

    /// Confines the refusal to the recipient's domain, which alone has chosen the host that replied.
    pub(super) fn confine(&mut self, mail: &Pattern<&str>) {
        self.mail = mail.keeping(self.mail.mask() | TO_DOMAIN);
        self.fixed |= TO_DOMAIN;
    }
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    witnesses: VecDeque<Witness>,
}

impl Evidence {
    /// Counts mail that the destination has taken.
    pub(super) fn success(&mut self, mail: &Pattern<&str>, now: Instant) {
        self.forget_old(now);
        for witness in self.witnesses.iter_mut().filter(|witness| !witness.is_limit) {
            let Some(shared) = witness.mail.shared(mail) else { continue };
            for (number, extent) in EXTENTS.iter().enumerate() {
                witness.refuted |= u8::from(extent & shared == *extent) << number;
            }
        }
    }

    /// Counts a refusal. Returns the widest set of mail that the refusals now show to be in trouble, if it is
    /// one that `is_wanted`.
    pub(super) fn refusal(
        &mut self,
        new: &Witness,
        is_wanted: impl Fn(Mask) -> bool,
    ) -> Option<Pattern> {
        self.forget_old(new.at);
        if self.witnesses.len() == WITNESSES_MAX {
            self.witnesses.pop_front();
        }
        self.witnesses.push_back(new.clone());
        let seen = new.mail.mask();
        let is_possible = |extent: Mask| extent & seen == extent && extent & new.fixed == new.fixed;
        let mut extents = EXTENTS.into_iter().enumerate();
        let shown = extents.find(|(number, extent)| {
            is_possible(*extent) && is_wanted(*extent) && self.shows(new, *number)
        });
        shown.map(|(_, extent)| new.mail.keeping(extent))
    }

    /// Returns the refusals of one kind within a set of mail.
    pub(super) fn within<'a>(
        &'a self,
        pattern: &'a Pattern,
        signature: Signature,
    ) -> impl Iterator<Item = &'a Witness> {
        self.witnesses
            .iter()
            .filter(move |it| it.signature == signature && pattern.matches(&it.mail))
    }

    /// Whether the refusals like `new` differ in everything that one of the [`EXTENTS`] leaves open.
    fn shows(&self, new: &Witness, number: usize) -> bool {
        let extent = EXTENTS[number];
        let pattern = new.mail.keeping(extent);
        let alike = self.within(&pattern, new.signature).filter(|it| it.fixed & extent == it.fixed);
        let (standing, refuted): (Vec<_>, Vec<_>) =
            alike.partition(|it| it.refuted & 1 << number == 0);
        let open = new.mail.mask() & !extent;
        if open == 0 {
            // A single message may be refused for what it is.
            let is_another = |it: &&Witness| it.message != new.message;
            return new.is_limit || new.is_of_connection || standing.iter().any(is_another);
        }
        (0..PARTS).filter(|part| open & bit(*part) != 0).all(|part| {
            let values = standing.iter().filter_map(|it| it.mail.part(part));
            // What was refused while other mail passed has a trouble of its own.
            let unrelated =
                values.filter(|value| refuted.iter().all(|it| it.mail.part(part) != Some(value)));
            unrelated.collect::<BTreeSet<_>>().len() >= UNRELATED_MIN
        })
    }

    fn forget_old(&mut self, now: Instant) {
        while self.witnesses.front().is_some_and(|it| now >= it.at + WITNESS_TIME) {
            self.witnesses.pop_front();
        }
    }
}
