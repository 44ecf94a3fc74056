//! TLS reports (RFC 8460): tells other domains, once a day for the whole cluster, how well TLS with
//! their mail servers worked.
//!
//! Each node counts its sessions and broadcasts the increments, so the leader of the control group can
//! report, whichever node that is.

mod counts;
mod report;
mod send;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use ppsw_control::sync::MutexExt as _;
use ppsw_proto::control as pb;
use ppsw_spool::env::{Clock, UnixMs};
use prost::Message as _;

use crate::{
    client::tls_failure::{Failure, PolicyFailure},
    shared::{
        broadcast::{PAGE_RECORDS, Topic},
        cache::{Persistent, Record},
    },
};
use counts::{Counts, SUBJECTS_MAX, UNKNOWN_RUN, to_proto};
pub(crate) use send::Reporter;

/// Pause between two broadcasts of new counts. A crash loses those since the last one.
const BROADCAST_PERIOD: Duration = Duration::from_secs(2);

/// Begins the key of a saved count that has a stamp. No key of an older version begins with it.
const STAMPED: &[u8] = b"\0";

const DAY_MS: u64 = 86_400_000;

/// Sessions with the same result.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SessionKey {
    /// Since 1970.
    day: u64,
    /// Domain of the recipients.
    domain: String,
    /// Name of the mail server; empty if a failure concerns all of them.
    host: String,
    /// Whether TLSA records decided about the certificate.
    dane: bool,
    /// `result-type` of RFC 8460 §4.3; empty: success.
    result: String,
}

/// Numbers of TLS sessions with other domains. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct TlsSessions(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Counts of the whole cluster.
    counts: Counts,
    /// Counts of this node that have not been broadcast, and are not in `counts` yet.
    update: HashMap<SessionKey, u32>,
    /// The last reported day that this node has broadcast.
    announced: u64,
}

impl TlsSessions {
    /// Counts a session. `failure`: what was wrong with its TLS.
    pub(crate) fn count(
        &self,
        domain: &str,
        host: &str,
        dane: bool,
        failure: Option<Failure>,
        now: UnixMs,
    ) {
        // Names appear in the header of a report.
        let is_plain = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        if !is_plain(domain) || !is_plain(host) {
            return;
        }
        let subject = SessionKey {
            day: now.0 / DAY_MS,
            domain: domain.to_lowercase(),
            host: host.to_lowercase(),
            dane,
            result: failure.map(Failure::name).unwrap_or_default().to_owned(),
        };
        let mut state = self.lock();
        if state.update.len() < SUBJECTS_MAX {
            let count = state.update.entry(subject).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Counts an attempt that a domain's policy has failed before any session.
    pub(crate) fn count_policy_failure(&self, failure: &PolicyFailure, now: UnixMs) {
        let PolicyFailure { domain, host, failure } = failure;
        self.count(domain, host, *failure == Failure::Dnssec, Some(*failure), now);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.locked()
    }
}

impl Topic for TlsSessions {
    fn name(&self) -> &'static str {
        "tls-sessions"
    }

    fn period(&self) -> Duration {
        BROADCAST_PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let mut state = self.lock();
        let tls_reported_day = state.counts.reported;
        let announced = std::mem::replace(&mut state.announced, tls_reported_day);
        if state.update.is_empty() && announced == tls_reported_day {
            return pb::ClientNews::default();
        }
        let tls_sessions = state.update.drain().map(to_proto).collect();
        pb::ClientNews { tls_sessions, tls_reported_day, ..<_>::default() }
    }

    fn stamped(&self, update: &pb::ClientNews) {
        self.lock().counts.add(update.stamp.as_ref(), update.tls_sessions.clone());
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let counts = &mut self.lock().counts;
        counts.forget(update.tls_reported_day);
        counts.add(update.stamp.as_ref(), std::mem::take(&mut update.tls_sessions));
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let counts = &self.lock().counts;
        let mut pages =
            vec![pb::ClientNews { tls_reported_day: counts.reported, ..<_>::default() }];
        for (stamp, sessions) in counts.by_run().iter().filter(|(it, _)| it.run != UNKNOWN_RUN) {
            pages.extend(sessions.chunks(PAGE_RECORDS).map(|page| pb::ClientNews {
                stamp: Some(stamp.clone()),
                tls_sessions: page.to_vec(),
                ..<_>::default()
            }));
        }
        pages
    }

    fn merge(&self, page: pb::ClientNews, _: UnixMs) {
        let counts = &mut self.lock().counts;
        counts.forget(page.tls_reported_day);
        if let Some(stamp) = page.stamp {
            counts.merge(&stamp, page.tls_sessions);
        }
    }
}

impl Persistent for TlsSessions {
    fn name(&self) -> &'static str {
        "tls-sessions"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let state = self.lock();
        // A record without a domain has the last day that was reported.
        let reported = pb::TlsSessions { day: state.counts.reported, ..<_>::default() };
        let mut records = vec![(b"reported".to_vec(), reported.encode_to_vec())];
        let mut save = |prefix: &[u8], sessions: pb::TlsSessions| {
            // Without its count, a subject is a key.
            let subject = pb::TlsSessions { count: 0, ..sessions.clone() }.encode_to_vec();
            records.push(([prefix, &subject].concat(), sessions.encode_to_vec()));
        };
        state.update.clone().into_iter().for_each(|unsent| save(&[], to_proto(unsent)));
        for (stamp, totals) in state.counts.by_run() {
            let prefix = [STAMPED, &stamp.encode_length_delimited_to_vec()].concat();
            totals.into_iter().for_each(|total| save(&prefix, total));
        }
        records
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        let (counts, mut unstamped) = (&mut self.lock().counts, Vec::new());
        for (key, value) in records {
            let Ok(sessions) = pb::TlsSessions::decode(&*value) else { continue };
            let stamp = key.strip_prefix(STAMPED).map(pb::NewsStamp::decode_length_delimited);
            match stamp.and_then(Result::ok).filter(|stamp| stamp.run != UNKNOWN_RUN) {
                Some(stamp) => counts.merge(&stamp, vec![sessions]),
                None if sessions.domain.is_empty() => counts.forget(sessions.day),
                None => unstamped.push(sessions),
            }
        }
        counts.add(None, unstamped);
    }
}

#[cfg(test)]
mod tests {
    use ppsw_spool::env::SystemClock;
    use rustls::{CertificateError, Error};

    use super::*;

    #[test]
    fn errors_have_their_result_type() {
        for (error, expected) in [
            (CertificateError::UnknownIssuer, "certificate-not-trusted"),
            (CertificateError::Expired, "certificate-expired"),
            (CertificateError::NotValidForName, "certificate-host-mismatch"),
            (CertificateError::BadSignature, "validation-failure"),
        ] {
            let fault = (&Error::InvalidCertificate(error)).into();
            assert_eq!(Failure::of_session(&fault).map(Failure::name), Some(expected), "{fault}");
        }
    }

    const NOW: UnixMs = UnixMs(5 * DAY_MS + 1);

    /// Counts sessions, and returns the news about them.
    fn update(node: &TlsSessions, run: u64, number: u64, sessions: u32) -> pb::ClientNews {
        (0..sessions).for_each(|_| node.count("A.example", "mx.a.example", false, None, NOW));
        let stamp = Some(pb::NewsStamp { run, number, ..<_>::default() });
        let update = pb::ClientNews { stamp, ..node.take_update() };
        node.stamped(&update);
        update
    }

    fn catch_up(node: &TlsSessions, from: &TlsSessions) {
        from.snapshot().into_iter().for_each(|page| node.merge(page, NOW));
    }

    fn restarted(node: &TlsSessions) -> TlsSessions {
        let again = TlsSessions::default();
        again.load(node.dump(&SystemClock), &SystemClock);
        again
    }

    fn sums(node: &TlsSessions) -> Vec<u32> {
        node.lock().counts.finished(6).into_iter().map(|(_, count)| count).collect()
    }

    #[test]
    fn a_node_catches_up_and_counts_each_session_once() {
        let [one, two, late] = [(); 3].map(|()| TlsSessions::default());
        two.learn(&mut update(&one, 1, 1, 2), NOW);
        one.learn(&mut update(&two, 2, 1, 10), NOW);
        let mut delayed = update(&one, 1, 2, 3);
        catch_up(&late, &one);
        catch_up(&late, &two);
        late.learn(&mut delayed, NOW);
        assert_eq!(sums(&late), [15]);
        late.learn(&mut update(&one, 1, 3, 1), NOW);
        let late = restarted(&late);
        assert_eq!(sums(&late), [16]);
        catch_up(&late, &one);
        assert_eq!(sums(&late), [16]);
    }

    #[test]
    fn counts_of_older_versions_are_added_once() {
        let [new, upgraded] = [(); 2].map(|()| TlsSessions::default());
        let sessions = update(&new, 1, 1, 2).tls_sessions;
        let saved = sessions.iter().map(|sessions| (vec![8], sessions.encode_to_vec()));
        upgraded.load(saved.collect(), &SystemClock);
        catch_up(&upgraded, &new);
        assert_eq!(sums(&upgraded), [2]);
        upgraded.learn(&mut pb::ClientNews { tls_sessions: sessions, ..<_>::default() }, NOW);
        upgraded.count("a.example", "mx.a.example", false, None, NOW);
        assert_eq!(sums(&restarted(&upgraded)), [5]);
    }

    #[test]
    fn a_reported_day_is_not_counted_again() {
        let [leader, told, late] = [(); 3].map(|()| TlsSessions::default());
        let counted = update(&late, 1, 1, 1);
        assert!(late.lock().counts.finished(5).is_empty(), "the day is not over");
        leader.lock().counts.forget(5);
        told.learn(&mut leader.take_update(), NOW);
        assert_eq!(leader.take_update(), pb::ClientNews::default());
        catch_up(&late, &leader);
        for node in [restarted(&leader), told, late] {
            node.learn(&mut pb::ClientNews { stamp: None, ..counted.clone() }, NOW);
            assert!(sums(&node).is_empty());
        }
    }
}
