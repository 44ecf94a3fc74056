//! MTA-STS (RFC 8461): domains publish by which names and certificates their servers are
//! recognized, so that nobody can read or redirect mail on its way.
//!
//! A domain announces the *id* of its current policy in a TXT record. If the cache lacks a valid
//! policy with that id, its file is fetched over HTTPS, one fetch at a time for each domain.
//!
//! A cached policy stays valid until it expires, often for weeks, even if its TXT record vanishes.
//! That is the protection against an attacker who blocks the DNS or the fetch, and it works only
//! for a sender that remembers the policy. So the cache is saved across restarts ([`Persistent`]),
//! and nodes tell each other about their policies ([`Topic`]).

pub mod policy;
mod refresh;

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use policy::{Mode, Policy};
use ppsw_base::{Clock, MutexExt as _, UnixMs, units::millis};
use ppsw_interface::https::{Password, Url};
use ppsw_policy::dns::{Dns, DnsError};
use ppsw_proto::control as pb;
use ppsw_soft_state::{
    broadcast::Topic,
    cache::{Persistent, Record},
};
use ppsw_sys::{files, limits::HOSTS_KNOWN_MAX};
use prost::Message as _;

use crate::{
    https::{Fetch, FetchError, FetchLimits, Fetched, Source},
    tls_failure::TlsResultType,
};

/// Limits for the fetch of a policy. A delivery waits for it.
pub const FETCH: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    total_timeout: Duration::from_secs(30),
    bytes_max: 64 * 1024,
};

/// How long a policy that could not be fetched is left alone (RFC 8461 §3.3).
const FETCH_PAUSE: Duration = Duration::from_secs(300);

/// Pause between two broadcasts of new policies.
const BROADCAST_PERIOD: Duration = Duration::from_secs(5);

/// Size at which a page of a snapshot is full. Policies differ too much in size to be counted.
const PAGE_BYTES: usize = 1 << 20;

/// Largest file of CAs.
const CA_BYTES_MAX: u64 = 4 << 20;

/// The policies of other domains. Clones share them.
#[derive(Clone)]
pub struct StsPolicies(Arc<Shared>);

struct Shared {
    dns: Arc<dyn Dns>,
    fetcher: Arc<dyn Fetch>,
    clock: Arc<dyn Clock>,
    /// CAs to trust instead of the public ones.
    ca_file: Option<PathBuf>,
    cache: Mutex<HashMap<String, CacheEntry>>,
    /// Domains whose policies other nodes do not know yet.
    domains_to_announce: Mutex<Vec<String>>,
}

#[derive(Clone, Default)]
struct CacheEntry {
    /// The last policy, with its id and the text of its file.
    policy: Option<(Arc<Policy>, pb::StsPolicy)>,
    failed: Option<FailedFetch>,
    /// Time at which this node last needed the policy.
    last_used: Option<UnixMs>,
    /// Taken during a fetch, so that a domain has one at a time.
    fetch_lock: Arc<tokio::sync::Mutex<()>>,
}

impl CacheEntry {
    fn unexpired_policy(&self, now: UnixMs) -> Option<&Arc<Policy>> {
        let (policy, file) = self.policy.as_ref()?;
        if now.0 < file.expires_ms { Some(policy) } else { None }
    }

    fn unexpired_file(&self, now: UnixMs) -> Option<&pb::StsPolicy> {
        let (_, file) = self.policy.as_ref()?;
        if now.0 < file.expires_ms { Some(file) } else { None }
    }
}

/// Why the file of a policy could not be fetched or parsed.
#[derive(Debug, thiserror::Error)]
enum PolicyFetchError {
    /// The URL or this node's CA file is unusable.
    #[error("{0}")]
    Request(String),
    #[error("{0}")]
    Fetch(#[from] FetchError),
    #[error("the server sent no file")]
    NoFile,
    #[error("the file is not valid")]
    Invalid,
}

impl PolicyFetchError {
    /// Returns the failure for TLS reports, unless the fault is ours.
    const fn result_type(&self) -> Option<TlsResultType> {
        match self {
            Self::Request(_) | Self::Fetch(FetchError::Unusable(_)) => None,
            Self::Fetch(FetchError::Certificate { .. }) => Some(TlsResultType::StsCertificate),
            Self::Fetch(_) | Self::NoFile => Some(TlsResultType::StsFetch),
            Self::Invalid => Some(TlsResultType::StsInvalid),
        }
    }
}

/// The last fetch of a policy, which failed.
#[derive(Clone)]
struct FailedFetch {
    id: String,
    at: UnixMs,
    /// The failure for reports; `None` if the fault is ours.
    failure: Option<TlsResultType>,
}

/// Reason why the policy of a domain is unknown for now.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("cannot look up the MTA-STS record of the domain: {0}")]
    Record(DnsError),
    /// Has the failure for reports, unless the fault is ours.
    #[error("cannot fetch the MTA-STS policy that the domain announces")]
    File(Option<TlsResultType>),
}

/// The policy of a domain for its hosts.
#[derive(Clone, Debug)]
pub struct PublishedPolicy {
    policy: Arc<Policy>,
    /// See [`ppsw_policy::route::ClientOptions::tls_ca_file`].
    pub ca_file: Option<PathBuf>,
}

impl PublishedPolicy {
    /// Whether the domain wants no mail over connections that break its policy.
    pub(crate) fn is_enforced(&self) -> bool {
        self.policy.mode == Mode::Enforce
    }

    pub fn hosts(&self) -> &[String] {
        &self.policy.hosts
    }

    /// The mode, as in the policy's file.
    pub fn mode(&self) -> &'static str {
        match self.policy.mode {
            Mode::Enforce => "enforce",
            Mode::Testing => "testing",
            Mode::None => "none",
        }
    }

    pub fn allows(&self, host: &str) -> bool {
        self.policy.allows(host)
    }
}

impl std::fmt::Debug for StsPolicies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StsPolicies").finish_non_exhaustive()
    }
}

impl StsPolicies {
    pub fn new(
        dns: Arc<dyn Dns>,
        fetcher: Arc<dyn Fetch>,
        clock: Arc<dyn Clock>,
        ca_file: Option<PathBuf>,
    ) -> Self {
        let cache = Mutex::default();
        let domains_to_announce = Mutex::default();
        Self(Arc::new(Shared { dns, fetcher, clock, ca_file, cache, domains_to_announce }))
    }

    /// Returns the policy of a domain, even in testing mode. An unavailable policy counts as none.
    pub async fn published(&self, domain: &str) -> Option<PublishedPolicy> {
        self.look_up(domain).await.unwrap_or_default()
    }

    /// Like [`Self::published`], but fails if the domain may have a policy and none is available.
    ///
    /// Ordinary mail is sent in both cases. The difference matters for mail with `REQUIRETLS` to a
    /// domain without DNSSEC, which fails after `Ok(None)`, but is only deferred after an error.
    pub async fn look_up(&self, domain: &str) -> Result<Option<PublishedPolicy>, Unavailable> {
        let records = self.0.dns.texts(&["_mta-sts.", domain].concat()).await;
        let id = records.as_deref().ok().and_then(policy::id);
        if let Some(id) = &id
            && self.needs_fetch(domain, id)
        {
            self.fetch_exclusively(domain, id).await;
        }

        let now = self.now();
        let mut cache = self.lock();
        let Some(entry) = cache.get_mut(domain) else {
            return without_policy(records.err(), id, None);
        };
        entry.last_used = Some(now);
        // Without an answer, the last policy counts until it expires (RFC 8461 §5.1).
        let Some(policy) = entry.unexpired_policy(now) else {
            return without_policy(records.err(), id, entry.failed.as_ref());
        };
        // A domain withdraws its policy by publishing one with the mode `none`.
        if policy.mode == Mode::None {
            return Ok(None);
        }
        Ok(Some(PublishedPolicy { policy: Arc::clone(policy), ca_file: self.0.ca_file.clone() }))
    }

    /// Fetches a policy, bypassing the cache, for the check of a domain's DNS records.
    ///
    /// The flag is true if the domain has changed its policy without changing the `id`. That is a
    /// mistake, because senders take an unchanged id to mean that their copy is current. This node
    /// behaves like them, and keeps an unexpired policy with this id. Otherwise, it caches the
    /// fetched one.
    pub async fn inspect(&self, domain: &str, id: &str) -> Result<(Policy, bool), String> {
        let (policy, text) = self.fetch_file(domain).await.map_err(|error| error.to_string())?;
        let now = self.now();
        let cached = self.lock().get(domain).and_then(|entry| entry.policy.clone());
        let has_changed = match cached {
            Some((cached, file)) if file.id == id && now.0 < file.expires_ms => *cached != policy,
            _ => {
                self.cache_and_announce(domain, id.to_owned(), policy.clone(), text);
                false
            }
        };
        Ok((policy, has_changed))
    }

    /// Whether a client that trusts other CAs than ours can fetch the policy too.
    pub async fn is_fetchable_with_cas(&self, client: &dyn Fetch, domain: &str) -> bool {
        let Ok(source) = self.policy_url_and_ca(domain) else { return false };
        client.fetch(&source, None).await.is_ok()
    }

    pub fn now(&self) -> UnixMs {
        self.0.clock.now()
    }

    /// Returns the lines of a domain's policy file, for reports.
    pub fn policy_text(&self, domain: &str) -> Vec<String> {
        let cache = self.lock();
        let Some(entry) = cache.get(domain) else { return Vec::new() };
        let Some((_, file)) = &entry.policy else { return Vec::new() };
        file.text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
    }

    /// Whether the policy with this id should be fetched.
    fn needs_fetch(&self, domain: &str, id: &str) -> bool {
        let now = self.0.clock.now();
        let cache = self.lock();
        let Some(entry) = cache.get(domain) else { return true };
        if entry.unexpired_file(now).is_some_and(|file| file.id == id) {
            return false;
        }
        let Some(failed) = &entry.failed else { return true };
        failed.id != id || now.since(failed.at) >= FETCH_PAUSE
    }

    /// Waits for other fetches for the domain, and then fetches the policy if it is still needed.
    async fn fetch_exclusively(&self, domain: &str, id: &str) {
        let fetch_lock = self.update_entry(domain, |entry| Arc::clone(&entry.fetch_lock));
        let _fetch_guard = fetch_lock.lock().await;
        // Another task may have fetched it while this one waited for the lock.
        if self.needs_fetch(domain, id)
            && let Err(why) = Box::pin(self.fetch(domain, id)).await
        {
            tracing::info!(domain, why, "cannot fetch an MTA-STS policy");
        }
    }

    /// Fetches a policy and keeps it, or notes the failure and returns its reason.
    async fn fetch(&self, domain: &str, id: &str) -> Result<(), String> {
        let id = id.to_owned();
        match self.fetch_file(domain).await {
            Ok((policy, text)) => {
                self.cache_and_announce(domain, id, policy, text);
                Ok(())
            }
            Err(error) => {
                let failed = FailedFetch { id, at: self.now(), failure: error.result_type() };
                self.update_entry(domain, |entry| entry.failed = Some(failed));
                Err(error.to_string())
            }
        }
    }

    /// Returns a policy with its text.
    async fn fetch_file(&self, domain: &str) -> Result<(Policy, String), PolicyFetchError> {
        let source = self.policy_url_and_ca(domain).map_err(PolicyFetchError::Request)?;
        let Fetched::File { content, .. } = self.0.fetcher.fetch(&source, None).await? else {
            return Err(PolicyFetchError::NoFile);
        };
        let text = String::from_utf8(content).map_err(|_| PolicyFetchError::Invalid)?;
        let policy = Policy::parse(&text).ok_or(PolicyFetchError::Invalid)?;
        Ok((policy, text))
    }

    fn policy_url_and_ca(&self, domain: &str) -> Result<Source, String> {
        let ca_pem = match &self.0.ca_file {
            Some(file) => {
                let pem = files::read(file, CA_BYTES_MAX).map_err(ca_file_error)?;
                String::from_utf8(pem).map_err(ca_file_error)?
            }
            None => String::new(),
        };
        let url = Url::parse(&format!("https://mta-sts.{domain}/.well-known/mta-sts.txt"))?;
        Ok(Source { url, user: String::new(), password: Password::new(String::new()), ca_pem })
    }

    fn cache_and_announce(&self, domain: &str, id: String, policy: Policy, text: String) {
        let expires_ms = self.now().plus(policy.max_age).0;
        self.store(policy, pb::StsPolicy { domain: domain.to_owned(), id, text, expires_ms });
        self.0.domains_to_announce.locked().push(domain.to_owned());
    }

    fn store(&self, policy: Policy, file: pb::StsPolicy) {
        let domain = file.domain.clone();
        self.update_entry(&domain, |entry| {
            entry.policy = Some((Arc::new(policy), file));
            entry.failed = None;
        });
    }

    /// Changes what is known about a domain, and makes room for it if the cache is full.
    ///
    /// A full cache must not turn new domains away. Strangers can add entries by sending us mail
    /// from their own domains, since verifying a sender looks up its policy. They could then fill
    /// the cache, and so switch MTA-STS off for all other domains.
    fn update_entry<T>(&self, domain: &str, change: impl FnOnce(&mut CacheEntry) -> T) -> T {
        let now = self.0.clock.now();
        let mut cache = self.lock();
        if cache.len() >= HOSTS_KNOWN_MAX && !cache.contains_key(domain) {
            make_room(&mut cache, now);
        }
        change(cache.entry(domain.to_owned()).or_default())
    }

    /// Caches a policy from another node or from before a restart, unless the cached one was
    /// fetched at least as recently.
    ///
    /// Only the time of the fetch shows which is newer. Ids have no order, and a newer policy may
    /// expire sooner if the domain has lowered its `max_age`.
    fn adopt(&self, file: pb::StsPolicy) {
        let Some(policy) = Policy::parse(&file.text) else { return };
        if !self.was_fetched_since(&file.domain, fetch_time(&policy, &file)) {
            self.store(policy, file);
        }
    }

    /// Whether the cache has a policy of the domain that was fetched at `time` or later.
    fn was_fetched_since(&self, domain: &str, time: UnixMs) -> bool {
        let cache = self.lock();
        let Some(entry) = cache.get(domain) else { return false };
        let Some((policy, file)) = &entry.policy else { return false };
        fetch_time(policy, file) >= time
    }

    /// Returns the policies that have not expired.
    fn unexpired_policies(&self, now: UnixMs) -> Vec<pb::StsPolicy> {
        let cache = self.lock();
        cache.values().filter_map(|entry| entry.unexpired_file(now)).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, CacheEntry>> {
        self.0.cache.locked()
    }
}

/// Drops the entries without a valid policy, and the least recently used if that is not enough.
fn make_room(cache: &mut HashMap<String, CacheEntry>, now: UnixMs) {
    cache.retain(|_, entry| entry.unexpired_file(now).is_some());
    if cache.len() < HOSTS_KNOWN_MAX {
        return;
    }
    let least_recently_used =
        cache.iter().min_by_key(|(_, entry)| entry.last_used).map(|(name, _)| name.clone());
    if let Some(domain) = least_recently_used {
        cache.remove(&domain);
    }
}

/// Returns the result for a domain that has no valid policy in the cache. `dns_error` and `id` come
/// from the lookup of its TXT record.
fn without_policy(
    dns_error: Option<DnsError>,
    id: Option<String>,
    failed: Option<&FailedFetch>,
) -> Result<Option<PublishedPolicy>, Unavailable> {
    if let Some(error @ DnsError::Temporary(_)) = dns_error {
        return Err(Unavailable::Record(error));
    }
    let Some(id) = id else { return Ok(None) };
    // The domain announces a policy that we do not have. A TLS report blames the domain only if the
    // fetch for this very id has failed.
    match failed {
        Some(failed) if failed.id == id => Err(Unavailable::File(failed.failure)),
        _ => Err(Unavailable::File(None)),
    }
}

fn ca_file_error(error: impl std::fmt::Display) -> String {
    format!("the CA file: {error}")
}

/// Returns the time at which a policy was fetched.
fn fetch_time(policy: &Policy, file: &pb::StsPolicy) -> UnixMs {
    let max_age = millis(policy.max_age);
    UnixMs(file.expires_ms.saturating_sub(max_age))
}

impl Topic for StsPolicies {
    fn name(&self) -> &'static str {
        "sts"
    }

    fn period(&self) -> Duration {
        BROADCAST_PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let domains = std::mem::take(&mut *self.0.domains_to_announce.locked());
        let cache = self.lock();
        let mut policies = Vec::new();
        for domain in &domains {
            if let Some(entry) = cache.get(domain)
                && let Some((_, file)) = &entry.policy
            {
                policies.push(file.clone());
            }
        }
        pb::ClientNews { policies, ..<_>::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        for file in update.policies.drain(..) {
            self.adopt(file);
        }
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        // The running total of bytes decides the page number of each policy.
        let mut pages = BTreeMap::<usize, pb::ClientNews>::new();
        let mut bytes = 0;
        for file in self.unexpired_policies(self.now()) {
            bytes += file.encoded_len();
            pages.entry(bytes / PAGE_BYTES).or_default().policies.push(file);
        }
        pages.into_values().collect()
    }

    fn merge(&self, mut page: pb::ClientNews, now: UnixMs) {
        self.learn(&mut page, now);
    }
}

impl Persistent for StsPolicies {
    fn name(&self) -> &'static str {
        "sts"
    }

    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        let valid = self.unexpired_policies(clock.now()).into_iter();
        valid.map(|file| (file.domain.clone().into_bytes(), file.encode_to_vec())).collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        for (_, value) in &records {
            if let Ok(file) = pb::StsPolicy::decode(&**value) {
                self.adopt(file);
            }
        }
    }
}

#[cfg(test)]
mod tests;
