//! Caches DNS answers for as long as their records are valid, including those without records.

use std::{
    borrow::Cow,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use metrics::Counter;
use moka::sync::Cache;
use ppsw_base::ascii;
use ppsw_policy::dns::{Dane, DnsError, Mx};
use ppsw_sys::limits::DNS_TTL_MAX;

/// Memory for the cache of each record type: some 40,000 usual answers. An answer of 64 KiB, which
/// any server may send, takes the room of many.
const CACHE_BYTES: u64 = 16 << 20;

/// Memory that the cache itself needs for each answer.
const OVERHEAD_BYTES: usize = 300;

/// Cached answers of one type, by name.
pub(super) struct AnswerCache<T> {
    /// Each answer with the time at which it expires.
    cache: Cache<String, (Instant, CachedAnswer<T>)>,
    /// Label of this type in the metrics.
    kind: &'static str,
    hits: OnceLock<Counter>,
}

/// Records, or the reason why there are none. Never a temporary error.
type CachedAnswer<T> = Result<Arc<[T]>, DnsError>;

pub(super) type MxCache = AnswerCache<Mx>;
pub(super) type AddressCache = AnswerCache<IpAddr>;
pub(super) type TextCache = AnswerCache<String>;
pub(super) type TlsaCache = AnswerCache<Dane>;

impl<T: Clone + Send + Sync + 'static> AnswerCache<T> {
    /// Creates a cache. `heap_bytes` returns the memory that a record uses in addition to its own
    /// size.
    pub(super) fn new(kind: &'static str, heap_bytes: fn(&T) -> usize) -> Self {
        // Most names are never asked for again. Without a time to live, their answers would stay
        // until the cache is full.
        let cache = Cache::builder()
            .time_to_live(DNS_TTL_MAX)
            .max_capacity(CACHE_BYTES)
            .weigher(move |name: &String, (_, answer): &(Instant, CachedAnswer<T>)| {
                entry_bytes(name, answer, heap_bytes)
            })
            .build();
        Self { cache, kind, hits: OnceLock::new() }
    }

    /// Returns an answer that is still valid.
    pub(super) fn get(&self, name: &str, now: Instant) -> Option<Result<Vec<T>, DnsError>> {
        let (expires_at, answer) = self.cache.get(&*cache_key(name))?;
        if expires_at <= now {
            return None;
        }
        let hits = self
            .hits
            .get_or_init(|| metrics::counter!("ppsw_dns_cache_hits_total", "type" => self.kind));
        hits.increment(1);
        Some(answer.map(|records| records.to_vec()))
    }

    /// Stores an answer that is valid for `ttl`. Ignores temporary errors.
    pub(super) fn put(
        &self,
        name: &str,
        answer: &Result<Vec<T>, DnsError>,
        now: Instant,
        ttl: Duration,
    ) {
        let answer = match answer {
            Ok(found) => Ok(Arc::from(found.as_slice())),
            Err(DnsError::Temporary(_)) => return,
            Err(error) => Err(error.clone()),
        };
        let expires_at = now + ttl.min(DNS_TTL_MAX);
        if !ttl.is_zero() {
            self.cache.insert(cache_key(name).into_owned(), (expires_at, answer));
        }
    }
}

/// Estimates the memory that an entry of the cache takes.
fn entry_bytes<T>(name: &str, answer: &CachedAnswer<T>, heap_bytes: fn(&T) -> usize) -> u32 {
    let records = answer.as_deref().unwrap_or_default();
    let record_bytes: usize =
        records.iter().map(|record| size_of::<T>() + heap_bytes(record)).sum();
    u32::try_from(OVERHEAD_BYTES + name.len() + record_bytes).unwrap_or(u32::MAX)
}

fn cache_key(name: &str) -> Cow<'_, str> {
    let name = name.strip_suffix('.').unwrap_or(name);
    if ascii::is_lowercase(name) {
        Cow::Borrowed(name)
    } else {
        Cow::Owned(name.to_ascii_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn answers_expire_with_their_records() {
        let answers = AddressCache::new("addresses", |_| 0);
        let (now, address) = (SystemClock.instant(), IpAddr::from([192, 0, 2, 1]));
        let found = Ok(vec![address]);
        assert_eq!(answers.get("a.example", now), None);
        answers.put("A.example.", &found, now, Duration::from_secs(60));
        for name in ["a.example", "A.EXAMPLE", "a.example."] {
            assert_eq!(answers.get(name, now + Duration::from_secs(59)), Some(found.clone()));
        }
        assert_eq!(answers.get("a.example", now + Duration::from_secs(60)), None);
        assert_eq!(answers.get("b.example", now), None);
        // Answers with a long TTL do not stay for days.
        answers.put("a.example", &found, now, Duration::from_secs(1 << 30));
        assert_eq!(answers.get("a.example", now + DNS_TTL_MAX), None);

        answers.put("a.example", &Err(DnsError::NoName), now, Duration::from_secs(60));
        assert_eq!(answers.get("a.example", now), Some(Err(DnsError::NoName)));
        let failed = Err(DnsError::Temporary("SERVFAIL".to_owned()));
        answers.put("c.example", &failed, now, Duration::from_secs(60));
        answers.put("d.example", &found, now, Duration::ZERO);
        assert_eq!((answers.get("c.example", now), answers.get("d.example", now)), (None, None));
    }

    #[test]
    fn long_answers_take_the_place_of_many() {
        let answers = TextCache::new("TXT", String::len);
        let (now, long) = (SystemClock.instant(), Ok(vec!["x".repeat(1 << 16); 16]));
        for n in 0..100 {
            answers.put(&n.to_string(), &long, now, Duration::from_secs(60));
        }
        answers.cache.run_pending_tasks();
        let kept = answers.cache.entry_count();
        assert!((8..=16).contains(&kept), "{kept}");
    }
}
