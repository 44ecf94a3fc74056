//! Remembers which senders use tagged return paths (BATV), and when each last sent without a tag.
//!
//! Once that is long enough ago, a bounce to the untagged address cannot be about the sender's own
//! mail, and may be refused as backscatter.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{Clock, MutexExt as _, UnixMs};
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use prost::Message as _;

use crate::{
    broadcast::{PAGE_RECORDS, Topic},
    cache::{Persistent, Record},
};

/// How long mail can take to bounce. Most servers give up after five days, some after two weeks.
const BOUNCE_WINDOW: Duration = Duration::from_secs(30 * 86_400);

/// How exactly the time of the last mail without a tag is known, so that nodes need not tell each
/// other about every message.
const PRECISION: Duration = Duration::from_secs(86_400);

/// Interval between broadcasts. A bounce can arrive within a second.
const BROADCAST_PERIOD: Duration = Duration::from_millis(250);

/// The most senders that are remembered. Bounces to further senders never count as forged.
const SENDERS_MAX: usize = 200_000;

/// The senders who tag their return paths. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct BatvSenders(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// By address in lower case.
    senders: HashMap<String, Sender>,
    /// The addresses whose entries have changed, and have yet to be broadcast.
    unsent: BTreeSet<String>,
    /// Until when this node is known to be up to date. At any other time, another node may know of
    /// untagged mail that this one has missed.
    current_until: Option<UnixMs>,
}

#[derive(Clone, Debug)]
struct Sender {
    /// Key of the sender in `users/settings`.
    user: String,
    /// When mail was last sent without a tag, or the first time that this sender was noticed.
    last_untagged: UnixMs,
}

impl BatvSenders {
    /// Records that a message is sent, and whether it is `tagged`. `user` is the sender's key in
    /// `users/settings`, if the sender has asked for tags there.
    pub fn note(&self, sender: &str, user: Option<&str>, tagged: bool, now: UnixMs) {
        let mut state = self.0.locked();
        if user.is_none() && state.senders.is_empty() {
            return;
        }

        let address = AddrSpec::new(sender).without_needless_quotes().to_lowercase();
        let is_full = state.senders.len() >= SENDERS_MAX;
        if let Some(entry) = state.senders.get_mut(&address) {
            if !tagged && entry.last_untagged.plus(PRECISION) <= now {
                entry.last_untagged = now;
                state.unsent.insert(address);
            }
        } else if !is_full && let Some(user) = user {
            let sender = Sender { user: user.to_owned(), last_untagged: now };
            state.senders.insert(address.clone(), sender);
            state.unsent.insert(address);
        }
    }

    /// Returns the user whose tag is missing, if a bounce to this address cannot be about mail that
    /// the user has sent. A node that is not up to date cannot tell.
    pub fn forged(&self, recipient: &str, now: UnixMs) -> Option<String> {
        let address = AddrSpec::new(recipient).without_needless_quotes().to_lowercase();
        let state = self.0.locked();
        let sender = state.senders.get(&address)?;
        let is_up_to_date = state.current_until.is_some_and(|until| now < until);
        let may_still_bounce = now <= sender.last_untagged.plus(BOUNCE_WINDOW);
        if !is_up_to_date || may_still_bounce {
            return None;
        }
        Some(sender.user.clone())
    }
}

impl State {
    /// Merges what another node knows, or what was known before a restart. Returns whether it is
    /// new.
    fn merge(&mut self, received: pb::TaggedSender) -> bool {
        let pb::TaggedSender { address, user, untagged_ms } = received;
        let last_untagged = UnixMs(untagged_ms);
        if let Some(entry) = self.senders.get_mut(&address) {
            let is_later = entry.last_untagged < last_untagged;
            if is_later {
                entry.last_untagged = last_untagged;
            }
            return is_later;
        }
        if self.senders.len() >= SENDERS_MAX {
            return false;
        }
        self.senders.insert(address, Sender { user, last_untagged });
        true
    }

    fn all_to_proto(&self) -> Vec<pb::TaggedSender> {
        self.senders.keys().filter_map(|address| self.to_proto(address)).collect()
    }

    fn to_proto(&self, address: &str) -> Option<pb::TaggedSender> {
        let Sender { user, last_untagged } = self.senders.get(address)?.clone();
        Some(pb::TaggedSender { address: address.to_owned(), user, untagged_ms: last_untagged.0 })
    }
}

impl Topic for BatvSenders {
    fn name(&self) -> &'static str {
        "tagged"
    }

    fn period(&self) -> Duration {
        BROADCAST_PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let mut state = self.0.locked();
        let addresses: Vec<_> =
            std::iter::from_fn(|| state.unsent.pop_first()).take(PAGE_RECORDS).collect();
        let tagged = addresses.iter().filter_map(|address| state.to_proto(address)).collect();
        pb::ClientNews { tagged, ..pb::ClientNews::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let mut state = self.0.locked();
        for sender in std::mem::take(&mut update.tagged) {
            let address = sender.address.clone();
            // It is passed on, because its origin may fail before a third node has heard of it.
            let is_new = state.merge(sender);
            if is_new {
                state.unsent.insert(address);
            }
        }
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let senders = self.0.locked().all_to_proto();
        let pages = senders.chunks(PAGE_RECORDS);
        pages.map(|page| pb::ClientNews { tagged: page.to_vec(), ..Default::default() }).collect()
    }

    fn merge(&self, mut page: pb::ClientNews, now: UnixMs) {
        self.learn(&mut page, now);
    }

    fn set_current_until(&self, until: Option<UnixMs>) {
        self.0.locked().current_until = until;
    }
}

impl Persistent for BatvSenders {
    fn name(&self) -> &'static str {
        "tagged"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let senders = self.0.locked().all_to_proto();
        senders
            .into_iter()
            .map(|sender| (sender.address.clone().into_bytes(), sender.encode_to_vec()))
            .collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        let mut state = self.0.locked();
        for (_, value) in &records {
            if let Ok(sender) = pb::TaggedSender::decode(value.as_slice()) {
                state.merge(sender);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    fn at(day: u64) -> UnixMs {
        UnixMs(day * 86_400_000)
    }

    fn current() -> BatvSenders {
        let tagged = BatvSenders::default();
        tagged.set_current_until(Some(at(1_000)));
        tagged
    }

    #[test]
    fn only_a_node_that_is_up_to_date_refuses() {
        let tagged = BatvSenders::default();
        tagged.note("anna@a.example", Some("anna"), true, at(1));
        assert_eq!(tagged.forged("anna@a.example", at(40)), None);
        tagged.set_current_until(Some(at(41)));
        assert!(tagged.forged("anna@a.example", at(40)).is_some());
        assert_eq!(tagged.forged("anna@a.example", at(41)), None);
    }

    #[test]
    fn updates_are_passed_on_once() {
        let (first, second) = (current(), current());
        first.note("anna@a.example", Some("anna"), true, at(1));
        let update = first.take_update();
        for expected in [update.clone(), pb::ClientNews::default()] {
            second.learn(&mut update.clone(), at(1));
            assert_eq!(second.take_update(), expected);
        }
        first.note("anna@a.example", None, false, at(39));
        first.snapshot().into_iter().for_each(|page| second.merge(page, at(40)));
        second.merge(update, at(40));
        assert_eq!(second.forged("anna@a.example", at(40)), None);
    }

    #[test]
    fn bounces_without_a_tag_are_refused_once_all_mail_had_one() {
        let tagged = current();
        tagged.note("Anna@a.example", None, false, at(1));
        assert_eq!(tagged.forged("anna@a.example", at(100)), None, "she wants no tags");
        tagged.note("Anna@a.example", Some("anna"), true, at(1));
        assert_eq!(tagged.forged("anna@a.example", at(31)), None, "earlier mail may bounce");
        let forged = || tagged.forged("ANNA@a.example", at(32));
        assert_eq!(forged().as_deref(), Some("anna"));
        // Mail to an exempt domain, or by way of a server that knows nothing of the user.
        for user in [Some("anna"), None] {
            tagged.note("anna@a.example", user, false, at(10));
            assert_eq!(forged(), None);
        }
        tagged.note("anna@a.example", Some("anna"), true, at(39));
        assert_eq!(tagged.forged("anna@a.example", at(41)).as_deref(), Some("anna"));

        let again = current();
        again.load(tagged.dump(&SystemClock), &SystemClock);
        assert_eq!(again.forged("anna@a.example", at(40)), None);
        assert_eq!(again.forged("anna@a.example", at(41)).as_deref(), Some("anna"));
    }
}
