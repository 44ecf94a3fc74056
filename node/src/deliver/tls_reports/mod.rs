//! TLS reports (RFC 8460): tells other domains, once a day for the whole cluster, how well TLS with
//! their mail servers worked.
//!
//! Each node counts its sessions, and tells the others. So the leader of the control group can report,
//! whichever node that is.

mod report;
mod send;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use ppsw_control::Plane;
use ppsw_proto::control as pb;
use ppsw_spool::env::{Clock, UnixMs};
use prost::Message as _;
use tokio::time::sleep;

use crate::{
    client::tls_failure::{Failure, PolicyFailure},
    shared::cache::{Learned, Record},
};
pub(crate) use send::Reporter;

/// How often a node tells the others its new counts. A crash loses those since.
const TELL_PERIOD: Duration = Duration::from_secs(20);

/// Different counts of all days. Beyond this number, sessions are not counted.
const COUNTS_MAX: usize = 100_000;

const DAY_MS: u64 = 86_400_000;

/// Sessions with the same result.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Subject {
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
    counts: HashMap<Subject, u32>,
    /// Counts of this node that others do not know yet.
    news: HashMap<Subject, u32>,
    /// The reports about this day and those before it have been sent.
    reported: u64,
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
        let subject = Subject {
            day: now.0 / DAY_MS,
            domain: domain.to_lowercase(),
            host: host.to_lowercase(),
            dane,
            result: failure.map(Failure::name).unwrap_or_default().to_owned(),
        };
        let mut state = self.lock();
        add(&mut state.news, subject.clone(), 1);
        add(&mut state.counts, subject, 1);
    }

    /// Counts an attempt that a domain's policy has failed before any session.
    pub(crate) fn count_policy_failure(&self, failure: &PolicyFailure, now: UnixMs) {
        let PolicyFailure { domain, host, failure } = failure;
        self.count(domain, host, *failure == Failure::Dnssec, Some(*failure), now);
    }

    /// Takes the counts of another node, or those from before a restart.
    pub(crate) fn learn(&self, news: pb::TlsSessions) {
        let pb::TlsSessions { day, domain, host, dane, result, count } = news;
        let mut state = self.lock();
        if day > state.reported {
            add(&mut state.counts, Subject { day, domain, host, dane, result }, count);
        }
    }

    /// Removes the counts of a day and of those before it, because they have been reported.
    pub(crate) fn forget(&self, day: u64) {
        let mut state = self.lock();
        if day > state.reported {
            state.reported = day;
            state.counts.retain(|subject, _| subject.day > day);
        }
    }

    /// Returns the counts of the days before this one, in the order of days and domains.
    fn finished(&self, today: u64) -> Vec<(Subject, u32)> {
        let state = self.lock();
        let finished = state.counts.iter().filter(|(subject, _)| subject.day < today);
        let mut finished: Vec<_> = finished.map(|(subject, n)| (subject.clone(), *n)).collect();
        finished.sort();
        finished
    }

    /// Tells other nodes about new counts. Never returns.
    pub(crate) async fn share(self, plane: Plane) {
        loop {
            sleep(TELL_PERIOD).await;
            let (news, tls_reported_day) = {
                let mut state = self.lock();
                (std::mem::take(&mut state.news), state.reported)
            };
            if !news.is_empty() {
                let tls_sessions = news.into_iter().map(to_proto).collect();
                // Again and again, for nodes that were down when the reports were sent.
                let news = pb::ClientNews { tls_sessions, tls_reported_day, ..<_>::default() };
                plane.tell_clients(news).await;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn add(counts: &mut HashMap<Subject, u32>, subject: Subject, count: u32) {
    if counts.len() < COUNTS_MAX || counts.contains_key(&subject) {
        let sum = counts.entry(subject).or_default();
        *sum = sum.saturating_add(count);
    }
}

fn to_proto((subject, count): (Subject, u32)) -> pb::TlsSessions {
    let Subject { day, domain, host, dane, result } = subject;
    pb::TlsSessions { day, domain, host, dane, result, count }
}

impl Learned for TlsSessions {
    fn name(&self) -> &'static str {
        "tls-sessions"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let (counts, reported) = {
            let state = self.lock();
            (state.counts.clone(), state.reported)
        };
        let record = |counted: (Subject, u32)| {
            let (count, sessions) = (counted.1, to_proto(counted));
            // Without its count, a subject is a key.
            let key = pb::TlsSessions { count: 0, ..sessions.clone() };
            (key.encode_to_vec(), pb::TlsSessions { count, ..sessions }.encode_to_vec())
        };
        // A record without a domain has the last day that was reported.
        let reported = pb::TlsSessions { day: reported, ..<_>::default() };
        let reported = (b"reported".to_vec(), reported.encode_to_vec());
        counts.into_iter().map(record).chain([reported]).collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        let counts = records.iter().filter_map(|(_, n)| pb::TlsSessions::decode(&**n).ok());
        let (reported, counts): (Vec<_>, Vec<_>) = counts.partition(|n| n.domain.is_empty());
        reported.iter().for_each(|reported| self.forget(reported.day));
        counts.into_iter().for_each(|sessions| self.learn(sessions));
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

    #[test]
    fn counts_of_all_nodes_are_added_and_survive_a_restart() {
        let (one, now) = (TlsSessions::default(), UnixMs(5 * DAY_MS + 1));
        for failure in [None, None, Some(Failure::Expired)] {
            one.count("A.example", "mx.a.example", false, failure, now);
        }
        let other = TlsSessions::default();
        other.count("a.example", "mx.a.example", false, None, now);
        let news = std::mem::take(&mut one.lock().news);
        news.into_iter().map(to_proto).for_each(|news| other.learn(news));
        let again = TlsSessions::default();
        again.load(other.dump(&SystemClock), &SystemClock);
        let counts: Vec<u32> = again.finished(6).into_iter().map(|(_, count)| count).collect();
        assert_eq!(counts, [3, 1]);
        assert!(again.finished(5).is_empty(), "the day is not over");
        again.forget(5);
        assert!(again.finished(6).is_empty());
        // The last counts of a node that was cut off come too late, also after a restart.
        let last = TlsSessions::default();
        last.load(again.dump(&SystemClock), &SystemClock);
        last.learn(pb::TlsSessions { day: 5, count: 1, ..<_>::default() });
        last.learn(pb::TlsSessions { day: 6, count: 1, ..<_>::default() });
        assert_eq!(last.finished(7).len(), 1);
    }
}
