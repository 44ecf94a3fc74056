//! TLS reports (RFC 8460): tells other domains, once a day for the whole cluster, how well TLS with
//! their mail servers worked.

mod report;
mod send;

use ppsw_base::UnixMs;
use ppsw_client::tls_failure::{PolicyFailure, TlsResultType};
use ppsw_soft_state::daily::{DAY_MS, DailyCounts, Subject};
pub use send::Reporter;

/// Numbers of TLS sessions with other domains.
pub type TlsSessions = DailyCounts;

/// The methods with which deliveries count their sessions in [`TlsSessions`].
pub(crate) trait CountSessions {
    /// Counts a session. `dane` tells whether DANE applied to it, and `failure` is `None` if TLS
    /// worked.
    fn count(
        &self,
        domain: &str,
        host: &str,
        dane: bool,
        failure: Option<TlsResultType>,
        now: UnixMs,
    );

    /// Counts an attempt that a domain's policy has failed before any session.
    fn count_policy_failure(&self, failure: &PolicyFailure, now: UnixMs) {
        let PolicyFailure { domain, host, failure } = failure;
        self.count(domain, host, *failure == TlsResultType::Dnssec, Some(*failure), now);
    }
}

impl CountSessions for TlsSessions {
    fn count(
        &self,
        domain: &str,
        host: &str,
        dane: bool,
        failure: Option<TlsResultType>,
        now: UnixMs,
    ) {
        // The names go into a report and its header, where other characters would be unsafe.
        if !is_plain_name(domain) || !is_plain_name(host) {
            return;
        }
        let subject = Subject {
            day: now.0 / DAY_MS,
            domain: domain.to_lowercase(),
            host: host.to_lowercase(),
            dane,
            result: failure.map(TlsResultType::name).unwrap_or_default().to_owned(),
        };
        self.add(subject);
    }
}

fn is_plain_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;
    use ppsw_proto::control as pb;
    use ppsw_soft_state::{broadcast::Topic as _, cache::Persistent as _};
    use prost::Message as _;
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
            assert_eq!(
                TlsResultType::of_session(&fault).map(TlsResultType::name),
                Some(expected),
                "{fault}"
            );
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
        node.finished(6).into_iter().map(|(_, count)| count).collect()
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
        assert!(late.finished(5).is_empty(), "the day is not over");
        leader.forget(5);
        told.learn(&mut leader.take_update(), NOW);
        assert_eq!(leader.take_update(), pb::ClientNews::default());
        catch_up(&late, &leader);
        for node in [restarted(&leader), told, late] {
            node.learn(&mut pb::ClientNews { stamp: None, ..counted.clone() }, NOW);
            assert!(sums(&node).is_empty());
        }
    }
}
