//! Managed domains whose aliases are fetched from a web server.
//!
//! The state has each domain's settings, the result of its last fetch, and what its managers have
//! been told. The *live* file is the last good one, which stays in use while there is a problem.
//!
//! A fetch takes time, during which an operator may change the settings. So its result names the
//! `setting`, which is the revision at which they were made, and is refused if that is outdated.

use std::sync::Arc;

use ppsw_proto::control::{self as pb, record_fetch::Result as Fetched, record_letter::About};

use super::{Refusal, State, check_text};
use crate::limits;

/// The most domains with fetched aliases. Each needs some kilobytes of the state, which nodes send
/// to each other.
const DOMAINS_MAX: usize = 1000;

impl State {
    /// Adds a domain or replaces its settings. The record of its current aliases is kept.
    pub(super) fn set_https_domain(&mut self, set: pb::SetHttpsDomain) -> Result<(), Refusal> {
        let pb::SetHttpsDomain { domain, url, user, sealed_password, ca_pem, by, at_ms } = set;
        check_text("name", &by)?;
        check_text("domain", &domain)?;
        check_text("user", &user)?;
        // An encrypted password is a few bytes longer.
        let is_within_limits = url.len() <= limits::URL_BYTES_MAX
            && ca_pem.len() <= limits::CA_PEM_BYTES_MAX
            && sealed_password.len() <= 2 * limits::PASSWORD_BYTES_MAX;
        if !is_within_limits {
            return Err(Refusal::FetchSettingsTooLong);
        }

        let previous = self.https_domains.get(&domain);
        if previous.is_none() && self.https_domains.len() >= DOMAINS_MAX {
            return Err(Refusal::TooManyFetchedDomains { max: DOMAINS_MAX });
        }

        let history = match previous {
            Some(previous) => pb::HttpsDomain {
                live: previous.live.clone().map(without_validators),
                succeeded_ms: previous.succeeded_ms,
                changed_ms: previous.changed_ms,
                reported_ms: previous.reported_ms,
                ..pb::HttpsDomain::default()
            },
            None => pb::HttpsDomain { reported_ms: at_ms, ..pb::HttpsDomain::default() },
        };
        let entry = pb::HttpsDomain {
            domain: domain.clone(),
            url,
            user,
            sealed_password,
            ca_pem,
            by,
            at_ms,
            // The revision that this command creates, which is unique.
            setting: self.revision + 1,
            // The first fetch is due at once.
            next_due_ms: at_ms,
            ..history
        };
        self.https_domains.insert(domain, Arc::new(entry));
        Ok(())
    }

    pub(super) fn unset_https_domain(
        &mut self,
        unset: &pb::UnsetHttpsDomain,
    ) -> Result<(), Refusal> {
        if self.https_domains.remove(&unset.domain).is_none() {
            return Err(Refusal::NotFetched(unset.domain.clone()));
        }
        Ok(())
    }

    /// Stores the result of a fetch and the time of the next one, unless a later fetch was faster.
    pub(super) fn record_fetch(&mut self, record: pb::RecordFetch) -> Result<(), Refusal> {
        let pb::RecordFetch { domain, setting, began_ms, next_due_ms, result } = record;
        let entry = self.domain_with_setting(&domain, setting)?;
        if began_ms < entry.fetched_ms {
            return Err(Refusal::FetchSuperseded(domain));
        }

        entry.fetched_ms = began_ms;
        entry.next_due_ms = next_due_ms;
        match result {
            Some(Fetched::Live(live)) => {
                if live.changed {
                    entry.changed_ms = began_ms;
                }
                entry.live = Some(truncate_texts(live));
            }
            Some(Fetched::NotModified(_)) => {}
            Some(Fetched::Problem(mut problem)) => {
                // A problem that persists keeps the time at which it began.
                let previous = entry.problem.take();
                let same_problem =
                    previous.filter(|previous| previous.fingerprint == problem.fingerprint);
                problem.since_ms = same_problem.map_or(began_ms, |previous| previous.since_ms);
                truncate(&mut problem.text, limits::PROBLEM_BYTES_MAX);
                truncate(&mut problem.kind, limits::NAME_BYTES_MAX);
                entry.problem = Some(problem);
                return Ok(());
            }
            None => {
                return Err(Refusal::Malformed(
                    "a fetch with a result of an unknown kind: update ppswd",
                ));
            }
        }
        entry.succeeded_ms = began_ms;
        entry.problem = None;
        // If the problem returns, the managers are notified again.
        entry.told_fingerprint.clear();
        Ok(())
    }

    /// Records that the managers of a domain were sent a notification.
    pub(super) fn record_letter(&mut self, record: pb::RecordLetter) -> Result<(), Refusal> {
        let pb::RecordLetter { domain, setting, at_ms, about } = record;
        let entry = self.domain_with_setting(&domain, setting)?;
        match about {
            Some(About::Problem(fingerprint)) => {
                entry.told_fingerprint = fingerprint;
                entry.told_ms = at_ms;
            }
            Some(About::Report(_)) => entry.reported_ms = at_ms,
            None => {
                return Err(Refusal::Malformed(
                    "a notification of an unknown kind: update ppswd on all nodes",
                ));
            }
        }
        Ok(())
    }

    /// Refuses changes to the aliases of fetched domains, unless they come from a fetch. Also
    /// refuses the result of a late fetch if the domain is no longer fetched.
    pub(crate) fn check_fetched(&self, path: &str, source: pb::Source) -> Result<(), Refusal> {
        let domain = path.strip_circumfix("domains/", "/aliases");
        let Some(domain) = domain else { return Ok(()) };

        let is_fetch = source == pb::Source::Https;
        match self.https_domains.get(domain) {
            Some(https) if !is_fetch => Err(Refusal::AliasesAreFetched {
                domain: domain.to_owned(),
                url: https.url.clone(),
            }),
            None if is_fetch => Err(Refusal::NoLongerFetched(domain.to_owned())),
            _ => Ok(()),
        }
    }

    /// Returns a domain if its settings are still those that were made at the revision `setting`.
    fn domain_with_setting(
        &mut self,
        domain: &str,
        setting: u64,
    ) -> Result<&mut pb::HttpsDomain, Refusal> {
        let entry = self.https_domains.get_mut(domain).filter(|entry| entry.setting == setting);
        // Other copies of the state keep the old value.
        entry.map(Arc::make_mut).ok_or_else(|| Refusal::FetchSettingsChanged(domain.to_owned()))
    }
}

/// Removes the HTTP cache validators, which apply only to the URL that they came from.
fn without_validators(mut live: pb::LiveFile) -> pb::LiveFile {
    live.etag.clear();
    live.last_modified.clear();
    live
}

/// Shortens the texts that come from the web server, so that the state stays small.
fn truncate_texts(mut live: pb::LiveFile) -> pb::LiveFile {
    // Keep the leading remarks whose total length stays below the limit.
    let mut bytes_left = limits::PROBLEM_BYTES_MAX;
    live.remarks.retain(|remark| {
        bytes_left = bytes_left.saturating_sub(remark.len());
        bytes_left > 0
    });
    truncate(&mut live.etag, limits::NAME_BYTES_MAX + 1);
    truncate(&mut live.last_modified, limits::NAME_BYTES_MAX + 1);
    live
}

fn truncate(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::command::Change;
    use ppsw_spool::group::Reply;

    use super::{
        super::{encode_command, tests::cluster},
        *,
    };

    const D: &str = "d.example";

    fn apply(state: &mut State, change: Change) -> Result<(), String> {
        match state.apply(&encode_command(change)) {
            Reply::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }

    fn set(url: &str, at_ms: u64) -> Change {
        Change::SetHttpsDomain(pb::SetHttpsDomain {
            domain: D.to_owned(),
            url: url.to_owned(),
            user: "u".to_owned(),
            sealed_password: b"sealed".as_slice().into(),
            by: "admin".to_owned(),
            at_ms,
            ..pb::SetHttpsDomain::default()
        })
    }

    fn fetched(state: &State, began_ms: u64, result: Fetched) -> Change {
        Change::RecordFetch(pb::RecordFetch {
            domain: D.to_owned(),
            setting: state.https_domains[D].setting,
            began_ms,
            next_due_ms: began_ms + 3_600_000,
            result: Some(result),
        })
    }

    fn problem(fingerprint: &'static [u8]) -> Fetched {
        Fetched::Problem(pb::Problem {
            kind: "status".to_owned(),
            fingerprint: fingerprint.into(),
            ..pb::Problem::default()
        })
    }

    fn live(etag: &str) -> Fetched {
        Fetched::Live(pb::LiveFile { etag: etag.to_owned(), changed: true, ..Default::default() })
    }

    #[test]
    fn results_of_fetches_survive_a_checkpoint() {
        let mut state = cluster(3);
        apply(&mut state, set("https://x.example/", 1_000)).unwrap();
        assert_eq!(state.https_domains[D].next_due_ms, 1_000, "at once");
        let change = fetched(&state, 2_000, live("\"1\""));
        apply(&mut state, change).unwrap();
        for began in [3_000, 4_000] {
            let change = fetched(&state, began, problem(b"a"));
            apply(&mut state, change).unwrap();
        }
        let entry = &state.https_domains[D];
        assert_eq!(entry.problem.as_ref().unwrap().since_ms, 3_000, "the same since then");
        assert_eq!((entry.succeeded_ms, entry.changed_ms, entry.fetched_ms), (2_000, 2_000, 4_000));
        assert_eq!(entry.next_due_ms, 3_604_000);
        let again = State::from_proto(state.to_proto()).unwrap();
        assert_eq!(again, state);

        let letter = |about| {
            let setting = state.https_domains[D].setting;
            let domain = D.to_owned();
            Change::RecordLetter(pb::RecordLetter { domain, setting, at_ms: 5, about: Some(about) })
        };
        let (told, reported) =
            (letter(About::Problem(b"a".as_slice().into())), letter(About::Report(true)));
        apply(&mut state, told).unwrap();
        apply(&mut state, reported).unwrap();
        let entry = &state.https_domains[D];
        assert_eq!((entry.told_fingerprint.as_ref(), entry.told_ms), (b"a".as_slice(), 5));
        assert_eq!(entry.reported_ms, 5);

        let change = fetched(&state, 6_000, Fetched::NotModified(true));
        apply(&mut state, change).unwrap();
        let entry = &state.https_domains[D];
        assert!(entry.problem.is_none() && entry.told_fingerprint.is_empty());
        assert_eq!((entry.succeeded_ms, entry.changed_ms), (6_000, 2_000));
        assert_eq!(entry.live.as_ref().unwrap().etag, "\"1\"");
    }

    #[test]
    fn late_results_are_refused() {
        let mut state = cluster(3);
        apply(&mut state, set("https://x.example/", 1_000)).unwrap();
        let old = fetched(&state, 2_000, live("\"old\""));
        let new = fetched(&state, 3_000, live("\"new\""));
        apply(&mut state, new.clone()).unwrap();
        assert!(apply(&mut state, old).unwrap_err().contains("fetched again meanwhile"));
        apply(&mut state, set("https://y.example/", 4_000)).unwrap();
        assert!(apply(&mut state, new).unwrap_err().contains("have changed"));
        let entry = &state.https_domains[D];
        assert_eq!(entry.live.as_ref().unwrap().etag, "", "of another server");
        assert_eq!((entry.succeeded_ms, entry.reported_ms), (3_000, 1_000));
        let unset = Change::UnsetHttpsDomain(pb::UnsetHttpsDomain { domain: D.to_owned() });
        apply(&mut state, unset.clone()).unwrap();
        assert!(apply(&mut state, unset).unwrap_err().contains("is not fetched"));
    }

    #[test]
    fn aliases_of_fetched_domains_cannot_be_changed() {
        let mut state = cluster(3);
        let change = |source: pb::Source, path: &str| pb::ChangePaths {
            source: source.into(),
            paths: vec![pb::PathChange { path: path.to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let (edit, https) = (pb::Source::Edit, pb::Source::Https);
        let aliases = "domains/d.example/aliases";
        assert!(state.check_fetched(aliases, edit).is_ok());
        assert!(
            state
                .check_fetched(aliases, https)
                .unwrap_err()
                .to_string()
                .contains("no longer fetched")
        );
        apply(&mut state, set("https://x.example/", 1_000)).unwrap();
        let why = apply(&mut state, Change::ChangePaths(change(edit, aliases))).unwrap_err();
        assert!(why.contains("https://x.example/") && why.contains("domains unset"), "{why}");
        assert!(state.check_fetched(aliases, https).is_ok());
        for path in ["domains/d.example/managers", "domains/e.example/aliases", "lists/x/members"] {
            assert!(state.check_fetched(path, edit).is_ok(), "{path}");
        }
    }

    #[test]
    fn size_of_the_state_is_limited() {
        let mut state = cluster(1);
        for n in 0..DOMAINS_MAX {
            let change = pb::SetHttpsDomain { domain: format!("d{n}"), ..Default::default() };
            apply(&mut state, Change::SetHttpsDomain(change)).unwrap();
        }
        assert!(
            apply(&mut state, set("https://x.example/", 1)).unwrap_err().contains("the maximum")
        );
        let again = pb::SetHttpsDomain { domain: "d0".to_owned(), ..Default::default() };
        apply(&mut state, Change::SetHttpsDomain(again)).unwrap();
        let long = pb::SetHttpsDomain {
            domain: "d1".to_owned(),
            url: "x".repeat(limits::URL_BYTES_MAX + 1),
            ..Default::default()
        };
        assert!(apply(&mut state, Change::SetHttpsDomain(long)).is_err());
        let record = |result| {
            Change::RecordFetch(pb::RecordFetch {
                domain: "d1".to_owned(),
                setting: state.https_domains["d1"].setting,
                began_ms: 9,
                next_due_ms: 10,
                result: Some(result),
            })
        };
        let text = "é".repeat(limits::PROBLEM_BYTES_MAX);
        let long = record(Fetched::Problem(pb::Problem { text, ..Default::default() }));
        let remarks = vec!["é".repeat(100); limits::PROBLEM_BYTES_MAX];
        let many = record(Fetched::Live(pb::LiveFile { remarks, ..Default::default() }));
        apply(&mut state, long).unwrap();
        let kept = state.https_domains["d1"].problem.as_ref().unwrap().text.len();
        assert!(kept <= limits::PROBLEM_BYTES_MAX && kept > limits::PROBLEM_BYTES_MAX - 2);
        apply(&mut state, many).unwrap();
        let live = state.https_domains["d1"].live.as_ref().unwrap();
        assert!(live.remarks.len() <= limits::PROBLEM_BYTES_MAX / 200);
    }
}
