use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use ppsw_base::SystemClock;
use ppsw_policy::dns::{DnsError, FixedDns};

use super::*;
use crate::https::Validators;

/// Serves these texts, one for each fetch. After them, nothing can be reached.
struct Files(Mutex<Vec<&'static str>>);

#[async_trait]
impl Fetch for Files {
    async fn fetch(&self, source: &Source, _: Option<&Validators>) -> Result<Fetched, FetchError> {
        assert_eq!(source.url.to_string(), "https://mta-sts.a.example/.well-known/mta-sts.txt");
        match self.0.lock().unwrap().pop() {
            Some(text) => {
                Ok(Fetched::File { content: text.into(), validators: Validators::default() })
            }
            None => Err(FetchError::Status("503".to_owned())),
        }
    }
}

struct Time(AtomicU64);

impl Clock for Time {
    fn now(&self) -> UnixMs {
        UnixMs(self.0.load(Ordering::Relaxed))
    }
    fn instant(&self) -> std::time::Instant {
        SystemClock.instant()
    }
}

/// The record of the domain, which tests change.
#[derive(Default)]
struct Record(Mutex<Option<&'static str>>);

#[async_trait]
impl Dns for Record {
    async fn mx(&self, domain: &str) -> Result<Vec<ppsw_policy::dns::Mx>, DnsError> {
        FixedDns::default().mx(domain).await
    }
    async fn addresses(&self, host: &str) -> Result<Vec<std::net::IpAddr>, DnsError> {
        FixedDns::default().addresses(host).await
    }
    async fn names(&self, address: std::net::IpAddr) -> Result<Vec<String>, DnsError> {
        FixedDns::default().names(address).await
    }
    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        assert_eq!(name, "_mta-sts.a.example");
        let record = *self.0.lock().unwrap();
        record
            .map(|text| vec![text.to_owned()])
            .ok_or_else(|| DnsError::Temporary("down".to_owned()))
    }
}

const ENFORCED: &str = "version: STSv1\nmode: enforce\nmx: mx.a.example\nmax_age: 1000\n";
const TESTING: &str = "version: STSv1\nmode: testing\nmx: mx.a.example\nmax_age: 1000\n";

#[tokio::test]
async fn inspection_fetches_anew_and_notices_a_change_under_the_same_id() {
    let files = Arc::new(Files(Mutex::new(vec![ENFORCED, ENFORCED, ENFORCED, TESTING])));
    let time = Arc::new(Time(AtomicU64::new(1_000)));
    let sts = StsPolicies::new(Arc::new(Record::default()), files, time, None);
    for (id, mode, expected) in [
        ("1", Mode::Testing, false),
        ("1", Mode::Enforce, true),
        ("1", Mode::Enforce, true),
        ("2", Mode::Enforce, false),
    ] {
        let (policy, has_changed) = sts.inspect("a.example", id).await.unwrap();
        assert_eq!((policy.mode, has_changed), (mode, expected));
    }
    assert!(sts.inspect("a.example", "2").await.is_err());
}

#[tokio::test]
async fn policy_counts_until_it_expires() {
    let dns = Arc::new(Record::default());
    let time = Arc::new(Time(AtomicU64::new(1_000)));
    let files = Arc::new(Files(Mutex::new(vec![TESTING, ENFORCED])));
    let make = || {
        StsPolicies::new(
            Arc::clone(&dns) as _,
            Arc::clone(&files) as _,
            Arc::clone(&time) as _,
            None,
        )
    };
    let policies = make();
    let record = |text| *dns.0.lock().unwrap() = text;
    let enforced = async |policies: &StsPolicies| {
        policies.published("a.example").await.is_some_and(|policy| policy.is_enforced())
    };
    assert!(!enforced(&policies).await, "no record");
    record(Some("v=STSv1; id=1"));
    let policy = policies.published("a.example").await.unwrap();
    assert!(policy.allows("mx.a.example") && !policy.allows("a.example"));
    record(None);
    assert!(enforced(&policies).await, "the DNS is down");

    // Another node, one that was down, and this one after a restart.
    let other = make();
    let late = make();
    let again = make();
    other.learn(&mut policies.take_update(), time.now());
    assert_eq!(policies.take_update(), pb::ClientNews::default());
    other.snapshot().into_iter().for_each(|page| late.merge(page, time.now()));
    assert!(enforced(&late).await);
    again.load(policies.dump(&*time), &*time);
    assert!(enforced(&other).await && enforced(&again).await);

    record(Some("v=STSv1; id=2"));
    assert!(!enforced(&policies).await, "only for tests now");
    // The third one cannot be fetched, so the second one counts.
    record(Some("v=STSv1; id=3"));
    assert!(!enforced(&policies).await);
    files.0.lock().unwrap().push(ENFORCED);
    assert!(!enforced(&policies).await, "too early for another try");
    time.0.fetch_add(300_000, Ordering::Relaxed);
    assert!(enforced(&policies).await);
    record(None);
    time.0.fetch_add(1_000_000, Ordering::Relaxed);
    assert!(!enforced(&policies).await, "expired");
}

#[tokio::test]
async fn policy_is_refreshed_before_it_expires() {
    let dns = Arc::new(Record::default());
    let time = Arc::new(Time(AtomicU64::new(1_000)));
    let files = Arc::new(Files(Mutex::new(vec![ENFORCED; 3])));
    let policies = StsPolicies::new(
        Arc::clone(&dns) as _,
        Arc::clone(&files) as _,
        Arc::clone(&time) as _,
        None,
    );
    *dns.0.lock().unwrap() = Some("v=STSv1; id=1");
    assert!(policies.published("a.example").await.is_some());
    *dns.0.lock().unwrap() = None;
    let files_left_after = async |seconds: u64| {
        time.0.fetch_add(seconds * 1_000, Ordering::Relaxed);
        policies.refresh_due().await;
        files.0.lock().unwrap().len()
    };
    assert_eq!(files_left_after(499).await, 2);
    assert_eq!(files_left_after(1).await, 1);
    assert_eq!(files_left_after(600).await, 0);
    // A refresh that fails leaves the policy, and is not repeated at once.
    files_left_after(600).await;
    assert!(policies.published("a.example").await.is_some());
    files.0.lock().unwrap().push(ENFORCED);
    assert_eq!(files_left_after(299).await, 1);
    assert_eq!(files_left_after(1).await, 0);
}
