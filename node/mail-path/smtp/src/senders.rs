//! Counts the recipients that each user, sender and client has sent to in the last hour, so that
//! operators can spot an account that sends spam. To limit memory, a full table drops its less busy
//! half.

use std::{collections::HashMap, net::IpAddr, sync::Mutex, time::Duration};

use ppsw_base::{Envelope, MutexExt as _, UnixMs};
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_proto::control as pb;

use super::admission::host_of;

/// Senders of one kind that are counted, in about a megabyte.
const SENDERS_MAX: usize = 10_000;

/// How many senders of each kind a node reports. This is more than operators are shown, because
/// the reports of all nodes are added up first.
const REPORTED_MAX: usize = 30;

/// The hour is a sliding window of this many buckets, each of which expires as a whole.
const BUCKET_COUNT: usize = 12;
const BUCKET_DURATION: Duration = Duration::from_secs(3600 / BUCKET_COUNT as u64);

/// The counters of a node: one table each for users, envelope senders and clients.
#[derive(Debug, Default)]
pub struct Senders(Mutex<[Counts; 3]>);

/// The recipient counts by user name, sender address or client address.
#[derive(Debug, Default)]
struct Counts(HashMap<String, SlidingHour>);

/// Recipients in each bucket of the last hour.
#[derive(Clone, Debug, Default)]
struct SlidingHour {
    /// The number of the newest bucket, counted from 1970.
    newest_bucket: u64,
    /// The counts, newest first.
    buckets: [u32; BUCKET_COUNT],
}

impl Senders {
    /// Counts a message that was accepted.
    pub(super) fn count(&self, now: UnixMs, client: IpAddr, envelope: &Envelope) {
        let recipients = u32::try_from(envelope.recipients.len()).unwrap_or(u32::MAX);
        let user = &envelope.origin.authenticated;
        let sender = &envelope.sender;
        let mut counts = self.0.locked();
        let [users, senders, clients] = &mut *counts;
        if !user.is_empty() {
            users.add(canonical_user(user), recipients, now);
        }
        // Bounces have no sender.
        if !sender.is_empty() {
            senders.add(AddrSpec::new(sender).key(), recipients, now);
        }
        clients.add(client_label(client), recipients, now);
    }

    /// Returns the busiest senders of this node.
    pub fn busiest(&self, now: UnixMs) -> pb::BusySenders {
        let mut counts = self.0.locked();
        let [users, senders, clients] = counts.each_mut().map(|counts| counts.busiest(now));
        pb::BusySenders { users, senders, clients }
    }
}

/// Returns the text for a client: its address, or the IPv6 network that one customer has.
fn client_label(client: IpAddr) -> String {
    match host_of(client) {
        IpAddr::V6(network) => format!("{network}/64"),
        address => address.to_string(),
    }
}

impl Counts {
    fn add(&mut self, name: String, recipients: u32, now: UnixMs) {
        if self.0.len() >= SENDERS_MAX && !self.0.contains_key(&name) {
            self.make_room(now);
        }
        self.0.entry(name).or_default().add(recipients, now);
    }

    /// Drops every entry that is not busier than the median.
    fn make_room(&mut self, now: UnixMs) {
        let mut sums: Vec<u64> =
            self.0.values_mut().map(|hour| hour.advance_and_sum(now)).collect();
        let (_, &mut median, _) = sums.select_nth_unstable(SENDERS_MAX / 2);
        self.0.retain(|_, hour| hour.advance_and_sum(now) > median);
    }

    /// Drops the idle entries, and returns those with the most recipients, busiest first.
    fn busiest(&mut self, now: UnixMs) -> Vec<pb::BusySender> {
        self.0.retain(|_, hour| hour.advance_and_sum(now) > 0);
        let mut ranking: Vec<(u64, &String)> =
            self.0.iter_mut().map(|(name, hour)| (hour.advance_and_sum(now), name)).collect();
        ranking.sort_unstable_by(|a, b| b.cmp(a));
        ranking
            .into_iter()
            .take(REPORTED_MAX)
            .map(|(recipients, name)| pb::BusySender { name: name.clone(), recipients })
            .collect()
    }
}

impl SlidingHour {
    fn add(&mut self, recipients: u32, now: UnixMs) {
        self.advance(now);
        let bucket = &mut self.buckets[0];
        *bucket = bucket.saturating_add(recipients);
    }

    fn advance_and_sum(&mut self, now: UnixMs) -> u64 {
        self.advance(now);
        self.buckets.iter().map(|bucket| u64::from(*bucket)).sum()
    }

    /// Moves the window to `now`. Expired buckets are cleared and reused as the newest ones.
    fn advance(&mut self, now: UnixMs) {
        let current = now.0 / BUCKET_DURATION.as_millis() as u64;
        let expired = usize::try_from(current.saturating_sub(self.newest_bucket))
            .unwrap_or(BUCKET_COUNT)
            .min(BUCKET_COUNT);
        self.buckets.rotate_right(expired % BUCKET_COUNT);
        self.buckets[..expired].fill(0);
        self.newest_bucket = self.newest_bucket.max(current);
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Origin, Recipient};

    use super::*;

    const MINUTE: u64 = 60_000;

    fn sent(senders: &Senders, minute: u64, user: &str, client: &str, recipients: usize) {
        let envelope = Envelope {
            sender: "Any@Bücher.example".to_owned(),
            recipients: vec![Recipient::default(); recipients],
            origin: Origin { authenticated: user.to_owned(), ..Origin::default() },
            ..Envelope::default()
        };
        senders.count(UnixMs(minute * MINUTE), client.parse().unwrap(), &envelope);
    }

    fn shown(senders: &[pb::BusySender]) -> Vec<(&str, u64)> {
        senders.iter().map(|sender| (sender.name.as_str(), sender.recipients)).collect()
    }

    #[test]
    fn recipients_of_the_last_hour_count() {
        let senders = Senders::default();
        sent(&senders, 1_000, "Anna", "192.0.2.1", 5);
        sent(&senders, 1_030, "anna", "2001:db8::1", 3);
        sent(&senders, 1_030, "", "2001:db8::2", 1);
        let at = |minute: u64| senders.busiest(UnixMs(minute * MINUTE));
        let busy = at(1_050);
        assert_eq!(shown(&busy.users), [("anna", 8)]);
        assert_eq!(shown(&busy.senders), [("any@xn--bcher-kva.example", 9)]);
        assert_eq!(shown(&busy.clients), [("192.0.2.1", 5), ("2001:db8::/64", 4)]);
        assert_eq!(shown(&at(1_062).users), [("anna", 3)]);
        assert_eq!(at(1_095), pb::BusySenders::default());
        assert_eq!(at(9_999), pb::BusySenders::default());
    }

    #[test]
    fn busy_sender_is_kept_among_many() {
        let senders = Senders::default();
        for number in 0..3 * SENDERS_MAX {
            sent(&senders, 1_000, &format!("user{number}"), "192.0.2.1", 1);
            if number % 100 == 0 {
                sent(&senders, 1_000, "spammer", "192.0.2.1", 10);
            }
        }
        assert!(senders.0.lock().unwrap()[0].0.len() <= SENDERS_MAX);
        let sent = (3 * SENDERS_MAX / 10) as u64;
        assert_eq!(shown(&senders.busiest(UnixMs(1_000 * MINUTE)).users)[0], ("spammer", sent));
    }
}
