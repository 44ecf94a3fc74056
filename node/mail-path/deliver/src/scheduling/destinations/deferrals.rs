//! Finds out from the recent refusals of a destination which mail it throttles.
//!
//! A reply seldom says whether it is about a sender, a recipient or all mail. So each refusal is
//! tested against the possible *extents*, from the widest to the narrowest. An extent is the set of
//! parts that a pattern keeps, and it leaves the others *open*. It is justified if refusals with
//! the same codes have had [`DISTINCT_VALUES_MIN`] different values in each open part. A refusal is
//! *refuted* for an extent, and does not count, once other mail within that extent has succeeded.
//!
//! For example, if a host refuses `MAIL` from three senders, the extent that keeps only the host is
//! justified. If it refuses only one sender, the throttle must keep that sender too.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::Reason;
use ppsw_client::down::MessageKey;
use ppsw_mail::{
    message::Status,
    smtp::{
        ServerReply,
        scope::{Limit, Scope, Step},
    },
};
use ppsw_spool::queue::FinalAddress;

use super::pattern::{DOMAIN, HOST, MailPattern, PARTS, PartMask, RECIPIENT, SENDER, mask_of_part};

/// A throttle stops being about one sender, recipient, domain or host when this many have had it.
const DISTINCT_VALUES_MIN: usize = 3;

/// The refusals that are remembered, and for how long.
const DEFERRALS_MAX: usize = 64;
const DEFERRAL_LIFETIME: Duration = Duration::from_secs(60);

const TO_DOMAIN: PartMask = mask_of_part(HOST) | mask_of_part(DOMAIN);
const TO_RECIPIENT: PartMask = TO_DOMAIN | mask_of_part(RECIPIENT);

/// The possible extents of a throttle, beginning with the widest.
const EXTENTS: [PartMask; 8] = [
    0,
    mask_of_part(HOST),
    mask_of_part(SENDER),
    mask_of_part(HOST) | mask_of_part(SENDER),
    TO_DOMAIN,
    TO_DOMAIN | mask_of_part(SENDER),
    TO_RECIPIENT,
    TO_RECIPIENT | mask_of_part(SENDER),
];

/// Whether all parts of `inner` are in `outer`.
const fn is_subset(inner: PartMask, outer: PartMask) -> bool {
    inner & outer == inner
}

/// Returns the parts that a throttle must keep after a reply with this scope, or `None` if such a
/// reply leads to no throttle.
const fn parts_fixed_by(scope: Scope) -> Option<PartMask> {
    match scope {
        Scope::Message | Scope::Recipient => None,
        Scope::Sender => Some(mask_of_part(SENDER)),
        Scope::Domain => Some(TO_DOMAIN),
        Scope::Host | Scope::Source | Scope::Provider => Some(0),
    }
}

/// The codes by which refusals of the same kind are recognised. Their texts differ, because they
/// contain ids and addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplyCodes {
    pub(super) code: u16,
    pub(super) status: Status,
}

impl ReplyCodes {
    pub(super) const fn from_reason(reason: Reason) -> Option<Self> {
        match reason {
            Reason::Reply { code, status } => Some(Self { code, status }),
            _ => None,
        }
    }
}

/// A temporary refusal.
#[derive(Clone, Debug)]
pub(super) struct Deferral {
    /// The parts of the mail that the server had seen.
    pub(super) mail_pattern: MailPattern,
    pub(super) message: MessageKey,
    /// The addresses that the transaction has left waiting with these codes.
    pub(super) addresses: Vec<FinalAddress>,
    pub(super) codes: ReplyCodes,
    /// The parts that the pattern of any resulting throttle must keep.
    fixed_parts: PartMask,
    /// The reply is known to be a limit on all this mail.
    pub(super) is_limit: bool,
    /// The host has refused the connection, or has said that there are too many.
    pub(super) is_connection_refusal: bool,
    /// The reply names our IP address, so it says nothing about other addresses.
    pub(super) is_about_source_ip: bool,
    /// The message waits for its retry schedule, unless it is woken.
    pub(super) awaits_retry: bool,
    pub(super) at: Instant,
    /// One bit for each of the [`EXTENTS`] within which other mail has succeeded since.
    refuted_extents: u8,
}

impl Deferral {
    /// Returns `None` if the reply is known to say nothing about other mail.
    pub(super) fn new(
        mail: &MailPattern<&str>,
        message: MessageKey,
        reply: &ServerReply,
        at: Instant,
    ) -> Option<Self> {
        let ServerReply { step, code, status, .. } = *reply;
        let meaning = reply.meaning();
        let fixed_parts = if meaning.is_known { parts_fixed_by(meaning.scope)? } else { 0 };
        let is_connection_refusal =
            step == Step::Connect || meaning.limit == Some(Limit::Connections);
        let seen_parts = if is_connection_refusal {
            mask_of_part(HOST)
        } else if step == Step::Mail {
            mask_of_part(HOST) | mask_of_part(SENDER)
        } else {
            PartMask::MAX
        };
        Some(Self {
            mail_pattern: mail.keeping_only_parts(seen_parts),
            message,
            addresses: Vec::new(),
            codes: ReplyCodes { code, status },
            fixed_parts,
            is_limit: meaning.is_known && meaning.limit.is_some(),
            is_connection_refusal,
            is_about_source_ip: reply.names_our_address(),
            awaits_retry: false,
            at,
            refuted_extents: 0,
        })
    }

    /// Confines the refusal to the recipient's domain, which alone has chosen the host that
    /// replied.
    pub(super) fn confine_to_domain(&mut self, mail: &MailPattern<&str>) {
        self.mail_pattern = mail.keeping_only_parts(self.mail_pattern.mask() | TO_DOMAIN);
        self.fixed_parts |= TO_DOMAIN;
    }
}

#[derive(Debug, Default)]
pub(super) struct RecentDeferrals {
    deferrals: VecDeque<Deferral>,
}

impl RecentDeferrals {
    /// Refutes each recent refusal for the extents that it shares with this accepted mail. Refusals
    /// that are known to be limits are never refuted.
    pub(super) fn note_success(&mut self, mail: &MailPattern<&str>, now: Instant) {
        self.forget_old(now);
        for deferral in self.deferrals.iter_mut().filter(|deferral| !deferral.is_limit) {
            let Some(shared) = deferral.mail_pattern.shared_parts(mail) else { continue };
            for (extent_index, extent) in EXTENTS.iter().enumerate() {
                if is_subset(*extent, shared) {
                    deferral.refuted_extents |= 1 << extent_index;
                }
            }
        }
    }

    /// Counts a refusal. Returns the widest set of mail that the refusals now show to be throttled,
    /// if it is one that `is_wanted`.
    pub(super) fn note_deferral(
        &mut self,
        new: &Deferral,
        is_wanted: impl Fn(PartMask) -> bool,
    ) -> Option<MailPattern> {
        self.forget_old(new.at);
        if self.deferrals.len() == DEFERRALS_MAX {
            self.deferrals.pop_front();
        }
        self.deferrals.push_back(new.clone());
        let seen_parts = new.mail_pattern.mask();
        for (extent_index, extent) in EXTENTS.into_iter().enumerate() {
            let is_possible = is_subset(extent, seen_parts) && is_subset(new.fixed_parts, extent);
            if is_possible && is_wanted(extent) && self.justifies_extent(new, extent_index) {
                return Some(new.mail_pattern.keeping_only_parts(extent));
            }
        }
        None
    }

    /// Returns the refusals of one kind within a set of mail.
    pub(super) fn deferrals_within<'a>(
        &'a self,
        pattern: &'a MailPattern,
        codes: ReplyCodes,
    ) -> impl Iterator<Item = &'a Deferral> {
        self.deferrals
            .iter()
            .filter(move |it| it.codes == codes && pattern.matches(&it.mail_pattern))
    }

    /// Whether the refusals like `new` differ in everything that one of the [`EXTENTS`] leaves
    /// open.
    fn justifies_extent(&self, new: &Deferral, extent_index: usize) -> bool {
        let extent = EXTENTS[extent_index];
        let pattern = new.mail_pattern.keeping_only_parts(extent);
        let evidence = self.evidence_for(&pattern, new.codes, extent_index);

        let open_parts = new.mail_pattern.mask() & !extent;
        if open_parts == 0 {
            // One refusal may be about the message itself, so it takes a second message, unless the
            // reply is clearly about a limit or a connection.
            return new.is_limit
                || new.is_connection_refusal
                || evidence.unrefuted.iter().any(|it| it.message != new.message);
        }

        for part in 0..PARTS {
            if open_parts & mask_of_part(part) == 0 {
                continue;
            }
            if evidence.count_distinct_values(part) < DISTINCT_VALUES_MIN {
                return false;
            }
        }
        true
    }

    /// Collects the refusals with these codes within `pattern` that may be about this extent.
    fn evidence_for<'a>(
        &'a self,
        pattern: &'a MailPattern,
        codes: ReplyCodes,
        extent_index: usize,
    ) -> Evidence<'a> {
        let extent = EXTENTS[extent_index];
        let mut unrefuted: Vec<&Deferral> = Vec::new();
        let mut refuted: Vec<&Deferral> = Vec::new();
        for deferral in self.deferrals_within(pattern, codes) {
            if !is_subset(deferral.fixed_parts, extent) {
                continue;
            }
            if deferral.refuted_extents & (1 << extent_index) == 0 {
                unrefuted.push(deferral);
            } else {
                refuted.push(deferral);
            }
        }
        Evidence { unrefuted, refuted }
    }

    fn forget_old(&mut self, now: Instant) {
        while self.deferrals.front().is_some_and(|it| now >= it.at + DEFERRAL_LIFETIME) {
            self.deferrals.pop_front();
        }
    }
}

/// The recent refusals within one extent.
struct Evidence<'a> {
    unrefuted: Vec<&'a Deferral>,
    /// Other mail within the extent has succeeded since these.
    refuted: Vec<&'a Deferral>,
}

impl Evidence<'_> {
    /// Counts the different values of a part, such as the senders, that speak for the extent.
    fn count_distinct_values(&self, part: usize) -> usize {
        let mut distinct_values = BTreeSet::new();
        for deferral in &self.unrefuted {
            // A value that was deferred while other mail passed is throttled by itself, so it
            // is no evidence for this wider extent.
            if let Some(value) = deferral.mail_pattern.part(part)
                && self.refuted.iter().all(|it| it.mail_pattern.part(part) != Some(value))
            {
                distinct_values.insert(value);
            }
        }
        distinct_values.len()
    }
}
