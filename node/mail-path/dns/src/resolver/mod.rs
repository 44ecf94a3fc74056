//! A resolver that asks recursive servers, with its own cache and limits.
//!
//! A lookup passes through these layers:
//!
//! 1. The method of [`Dns`] answers from the cache for its record type if it can.
//! 2. [`Resolver::ask_within_limits`] limits time and concurrency, and records the metrics.
//! 3. [`Resolver::follow_aliases`] asks again if an answer has a CNAME but nothing on its target.
//! 4. [`peers`] asks *our servers*, the recursive servers that this node is configured with.
//!    Depending on the [`Verification`], it has other nodes of the cluster confirm a denial.
//!
//! A *denial* is an answer that a name or record does not exist. Records and denials are cached for
//! their TTL. Temporary errors are not cached.

mod checks;
mod dane;
pub(super) mod peers;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Mutex,
    time::Duration,
};

use async_trait::async_trait;
use hickory_resolver::{
    net::{DnsError as ProtocolError, NetError},
    proto::{
        op::{DnsResponse, Query, ResponseCode},
        rr::{
            Name, RData, RecordType,
            domain::usage::{INVALID, ONION},
            rdata::{A, AAAA, PTR},
        },
    },
};
use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use ppsw_policy::{
    dns::{Dane, Dns, DnsError, Mx},
    limits::{HOST_ADDRESSES_MAX, MX_HOSTS_MAX},
};
use ppsw_sys::{
    contain::{Scope, Task},
    limits,
};
use tokio::{
    sync::Semaphore,
    time::{error::Elapsed, timeout},
};

use super::{
    answers::{AddressCache, AnswerCache, MxCache, TextCache, TlsaCache},
    hosts_file::HostsFile,
    name,
    search_list::SearchList,
    upstream::Upstream,
};

/// Timeout for a question with all its attempts. The answer is a temporary error then.
pub(crate) const DNS_QUESTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of aliases (CNAME) that are followed for a question.
const ALIASES_MAX: usize = 8;

/// A caching stub resolver: asks recursive servers.
pub struct Resolver {
    upstream: Upstream,
    /// Limits the number of questions at the same time, so that a storm of mail cannot exhaust
    /// ports and memory.
    question_permits: Semaphore,
    /// Limits the concurrent questions of SMTP sessions separately. Strangers choose these names
    /// and can make their servers slow, which must not delay deliveries.
    session_question_permits: Semaphore,
    /// MX records, by domain.
    mx_cache: MxCache,
    hosts_file: HostsFile,
    search_list: Option<SearchList>,
    /// The addresses of both IP families together, by host.
    address_cache: AddressCache,
    /// The answers to lookups of IPv4 addresses alone.
    ipv4_cache: AddressCache,
    /// The answers to lookups of IPv6 addresses alone.
    ipv6_cache: AddressCache,
    /// Answers of DNS lists, kept apart so that a flood of clients cannot evict mail hosts.
    dns_list_cache: AddressCache,
    /// PTR records, by address.
    ptr_cache: TextCache,
    txt_cache: TextCache,
    /// TLSA records, for DANE.
    tlsa_cache: TlsaCache,
    /// Owners of signed MX records, by domain.
    signed_mx_cache: TextCache,
    /// The results of the last self-check of our servers.
    findings: Mutex<checks::Findings>,
    /// The evidence on whether our servers work at all, from which [`Self::is_broken`] answers.
    outage: Mutex<checks::Outage>,
    comparisons: peers::Comparisons,
}

/// How thoroughly the answer to a question is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Verification {
    /// The answer of this node's servers is final, unless their self-checks cast doubt on it.
    OwnServersOnly,
    /// Other nodes are asked if there are no records.
    ConfirmDenials,
    /// Other nodes confirm denials, and the servers must say whether DNSSEC protects the answer.
    WithDnssec,
}

/// Records, and how long they are valid.
struct RecordSet {
    /// Their owner: the name in the question, or the target of its aliases.
    name: Name,
    records: Vec<RData>,
    ttl: Duration,
    /// Whether the servers say that DNSSEC protects them.
    signed: bool,
}

/// Reason why there are no records, and how long it is valid.
struct NoRecords {
    error: DnsError,
    ttl: Duration,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// Creates a resolver for these servers, the preferred one first. Uses UDP, and TCP for long
    /// answers and where datagrams are lost.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, DnsError> {
        Upstream::fixed(servers).map(Self::with_upstream).map_err(|e| setup_error(&e))
    }

    /// Creates a resolver for these servers, or for those of the machine if there are none. The
    /// search list is that of the machine in both cases.
    pub fn configured(servers: &[SocketAddr]) -> Result<Self, DnsError> {
        let path = Path::new("/etc/resolv.conf");
        let resolver = match servers {
            [] => Self::following(path)?,
            servers => Self::new(servers)?,
        };
        Ok(Self { search_list: Some(SearchList::new(path)), ..resolver })
    }

    /// Creates a resolver for the servers in a `resolv.conf`, and follows the changes of that file.
    pub fn following(path: &Path) -> Result<Self, DnsError> {
        Upstream::following(path).map(Self::with_upstream).map_err(|e| setup_error(&e))
    }

    fn with_upstream(upstream: Upstream) -> Self {
        Self {
            upstream,
            question_permits: Semaphore::new(limits::DNS_QUESTIONS_MAX),
            session_question_permits: Semaphore::new(limits::DNS_QUESTIONS_MAX),
            // Each cache gets its label for the metrics, and a function that returns the heap
            // memory of one record. An IP address uses none.
            mx_cache: AnswerCache::new("MX", |mx| mx.host.len()),
            hosts_file: HostsFile::new("/etc/hosts".as_ref()),
            search_list: None,
            address_cache: AnswerCache::new("addresses", |_| 0),
            ipv4_cache: AnswerCache::new("A", |_| 0),
            ipv6_cache: AnswerCache::new("AAAA", |_| 0),
            dns_list_cache: AnswerCache::new("A", |_| 0),
            ptr_cache: AnswerCache::new("PTR", String::len),
            txt_cache: AnswerCache::new("TXT", String::len),
            tlsa_cache: AnswerCache::new("TLSA", dane::heap_bytes),
            signed_mx_cache: AnswerCache::new("MX", String::len),
            findings: Mutex::default(),
            outage: Mutex::default(),
            comparisons: peers::Comparisons::default(),
        }
    }

    /// Whether a name has a CNAME record.
    pub async fn is_alias(&self, host: &str) -> Result<bool, DnsError> {
        let Some(name) = name::parse(host) else { return Ok(false) };
        match self.look_up_records(name, RecordType::CNAME).await {
            Ok(_) => Ok(true),
            Err(NoRecords { error: DnsError::NoName | DnsError::NoRecord, .. }) => Ok(false),
            Err(missing) => Err(missing.error),
        }
    }

    /// Returns the A or the AAAA records of a host, from `cache` if possible.
    async fn addresses_of_family(
        &self,
        cache: &AddressCache,
        host: &str,
        kind: RecordType,
        verification: Verification,
    ) -> Result<Vec<IpAddr>, DnsError> {
        if let Some(cached) = cache.get(host, SystemClock.instant()) {
            return cached;
        }
        let name = name::parse(host).ok_or(DnsError::NoName)?;
        let (answer, ttl) = match self.ask_within_limits(name, kind, verification).await {
            Ok(RecordSet { records, ttl, .. }) => {
                (Ok(records.iter().filter_map(RData::ip_addr).collect()), ttl)
            }
            Err(NoRecords { error, ttl }) => (Err(error), ttl),
        };
        cache.put(host, &answer, SystemClock.instant(), ttl);
        answer
    }

    /// Returns the PTR names of an address. `verification` is called only if they are not cached.
    async fn look_up_ptr(
        &self,
        address: IpAddr,
        verification: impl FnOnce() -> Verification,
    ) -> Result<Vec<String>, DnsError> {
        let key = address.to_string();
        if let Some(cached) = self.ptr_cache.get(&key, SystemClock.instant()) {
            return cached;
        }
        let verification = verification();
        let (answer, ttl) = match self
            .ask_within_limits(Name::from(address), RecordType::PTR, verification)
            .await
        {
            Ok(RecordSet { records, ttl, .. }) => (Ok(ptr_names(&records)), ttl),
            // An unconfirmed denial is not cached, because a rule that refuses clients without a
            // name asks again and needs a confirmed one.
            Err(NoRecords { error, .. }) if verification == Verification::OwnServersOnly => {
                return Err(error);
            }
            Err(NoRecords { error, ttl }) => (Err(error), ttl),
        };
        self.ptr_cache.put(&key, &answer, SystemClock.instant(), ttl);
        answer
    }

    /// Returns the records of one type, in the order of the answer.
    async fn look_up_records(&self, name: Name, kind: RecordType) -> Result<RecordSet, NoRecords> {
        self.ask_within_limits(name, kind, Verification::ConfirmDenials).await
    }

    /// Asks a question within the limits for time and concurrency, and records it in the metrics.
    async fn ask_within_limits(
        &self,
        name: Name,
        kind: RecordType,
        verification: Verification,
    ) -> Result<RecordSet, NoRecords> {
        // Do not ask any server for these (RFC 6761 §6.4, RFC 7686 §2).
        if [&*INVALID, &*ONION].iter().any(|zone| zone.zone_of(&name)) {
            return Err(NoRecords { error: DnsError::NoName, ttl: limits::DNS_TTL_MAX });
        }

        let start = SystemClock.instant();
        let permits = match Scope::current_task() {
            Some(Task::Session) => &self.session_question_permits,
            _ => &self.question_permits,
        };
        let question = async {
            let _permit = permits.acquire().await;
            self.follow_aliases(&name, kind, verification).await
        };
        // Boxed, so that answers from the cache do not pay for the size of this future.
        let answer = Box::pin(timeout(DNS_QUESTION_TIMEOUT, question)).await;
        record_metrics(kind, SystemClock.instant().saturating_duration_since(start), &answer);

        let answer = answer.unwrap_or_else(|_| {
            let error = DnsError::Temporary("no answer in time".to_owned());
            Err(NoRecords { error, ttl: Duration::ZERO })
        });
        // One failure may be the fault of the name rather than of our servers. So it only raises a
        // suspicion, which a node without peers then tests in `check_alone`.
        if matches!(answer, Err(NoRecords { error: DnsError::Temporary(_), .. })) {
            self.outage.locked().is_suspected = true;
        }
        answer.or_else(|missing| localhost_fallback(&name, kind, missing))
    }

    /// Returns the records at the end of a name's aliases. Most recursive servers send the whole
    /// chain at once; some send only the first alias.
    async fn follow_aliases(
        &self,
        name: &Name,
        kind: RecordType,
        verification: Verification,
    ) -> Result<RecordSet, NoRecords> {
        let mut query = Query::query(name.clone(), kind);
        let mut signed = verification == Verification::WithDnssec;
        // The shortest TTL so far. No result is valid for longer than the aliases that lead to it.
        let mut chain_ttl = Duration::MAX;
        for _ in 0..ALIASES_MAX {
            let answer = self.ask(&query, verification).await.map_err(|error| {
                let missing = to_no_records(&error);
                NoRecords { ttl: missing.ttl.min(chain_ttl), ..missing }
            })?;
            // The result counts as signed only if every answer along the chain has the AD bit.
            // Otherwise a forged alias could lead to the signed records of another domain.
            signed &= answer.authentic_data;
            let found = read_records(&answer, &query);
            chain_ttl = chain_ttl.min(found.ttl);
            if !found.records.is_empty() {
                return Ok(RecordSet { signed, ttl: chain_ttl, ..found });
            }
            let negative_ttl = answer.negative_ttl();
            let ttl = ttl_or_zero(negative_ttl).min(chain_ttl);
            if answer.response_code == ResponseCode::NXDomain {
                return Err(NoRecords { error: DnsError::NoName, ttl });
            }
            // An answer without records is final if it has a SOA record, which marks a denial and
            // supplies the negative TTL (RFC 2308 §3), or if it has no alias to follow. Otherwise
            // the server has stopped at an alias, and we ask for its target ourselves.
            if negative_ttl.is_some() || found.name == *query.name() {
                return Err(NoRecords { error: DnsError::NoRecord, ttl });
            }
            query = Query::query(found.name, kind);
        }
        // The aliases form a loop or too long a chain. A TTL of zero keeps this out of the cache.
        Err(NoRecords { error: DnsError::NoRecord, ttl: Duration::ZERO })
    }
}

/// Follows the aliases in an answer, and returns the records of the last name. They are valid for
/// the shortest TTL along the chain.
fn read_records(answer: &DnsResponse, query: &Query) -> RecordSet {
    let mut name = query.name();
    let mut ttl = u32::MAX;
    // A question for the CNAME record asks about the alias itself, so none is followed.
    let aliases_max = if query.query_type() == RecordType::CNAME { 0 } else { ALIASES_MAX };
    for _ in 0..aliases_max {
        let Some(alias) = find_alias(answer, name) else { break };
        name = alias.target;
        ttl = ttl.min(alias.ttl);
    }

    let mut records = Vec::new();
    for record in &answer.answers {
        if record.name == *name && record.record_type() == query.query_type() {
            ttl = ttl.min(record.ttl);
            records.push(record.data.clone());
        }
    }
    RecordSet { name: name.clone(), records, ttl: ttl_or_zero(Some(ttl)), signed: false }
}

/// The content of a CNAME record.
struct Alias<'a> {
    target: &'a Name,
    ttl: u32,
}

fn find_alias<'a>(answer: &'a DnsResponse, owner: &Name) -> Option<Alias<'a>> {
    for record in &answer.answers {
        if let RData::CNAME(target) = &record.data
            && record.name == *owner
        {
            return Some(Alias { target: &target.0, ttl: record.ttl });
        }
    }
    None
}

fn ttl_or_zero(ttl: Option<u32>) -> Duration {
    Duration::from_secs(ttl.unwrap_or(0).into())
}

/// Answers questions about `localhost`, if the servers do not know it (RFC 6761 §6.3).
fn localhost_fallback(
    name: &Name,
    kind: RecordType,
    missing: NoRecords,
) -> Result<RecordSet, NoRecords> {
    const LOOPBACK: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    // `NoRecord` means that the servers do know the name, so their answer stands.
    if missing.error == DnsError::NoRecord {
        return Err(missing);
    }
    let data = match kind {
        RecordType::A if name.is_localhost() => RData::A(A(Ipv4Addr::LOCALHOST)),
        RecordType::AAAA if name.is_localhost() => RData::AAAA(AAAA(Ipv6Addr::LOCALHOST)),
        _ if name.is_localhost() => return Err(NoRecords { error: DnsError::NoRecord, ..missing }),
        RecordType::PTR if LOOPBACK.map(Name::from).contains(name) => {
            match name::parse("localhost") {
                Some(name) => RData::PTR(PTR(name)),
                None => return Err(missing),
            }
        }
        _ => return Err(missing),
    };
    Ok(RecordSet { name: name.clone(), records: vec![data], ttl: missing.ttl, signed: false })
}

/// Records a question. The outer `Result` of `answer` says whether it was finished in time.
fn record_metrics(
    kind: RecordType,
    duration: Duration,
    answer: &Result<Result<RecordSet, NoRecords>, Elapsed>,
) {
    let label = label(kind);
    metrics::histogram!("ppsw_dns_question_seconds", "type" => label)
        .record(duration.as_secs_f64());
    let result = match answer {
        Ok(Ok(_)) => "found",
        Ok(Err(missing)) => match missing.error {
            DnsError::NoName => "no_name",
            DnsError::NoRecord => "no_record",
            DnsError::Temporary(_) => "failed",
        },
        Err(_) => "timed_out",
    };
    metrics::counter!("ppsw_dns_questions_total", "type" => label, "result" => result).increment(1);
}

/// Returns the label of a record type for metrics, from a fixed set.
const fn label(kind: RecordType) -> &'static str {
    match kind {
        RecordType::A => "A",
        RecordType::AAAA => "AAAA",
        RecordType::MX => "MX",
        RecordType::PTR => "PTR",
        RecordType::TLSA => "TLSA",
        RecordType::TXT => "TXT",
        _ => "other",
    }
}

/// Converts an error of hickory into a denial with its TTL, or into a temporary error.
fn to_no_records(error: &NetError) -> NoRecords {
    let text = match error {
        NetError::Dns(ProtocolError::NoRecordsFound(denial)) => {
            let error = match denial.response_code {
                ResponseCode::NXDomain => DnsError::NoName,
                _ => DnsError::NoRecord,
            };
            return NoRecords { error, ttl: ttl_or_zero(denial.negative_ttl) };
        }
        NetError::Dns(ProtocolError::ResponseCode(code)) => mnemonic(*code),
        other => other.to_string(),
    };
    NoRecords { error: DnsError::Temporary(text), ttl: Duration::ZERO }
}

impl From<NoRecords> for DnsError {
    fn from(missing: NoRecords) -> Self {
        missing.error
    }
}

/// Returns the name by which postmasters know a code (IANA's mnemonic). Clients and logs see it.
fn mnemonic(code: ResponseCode) -> String {
    match code {
        ResponseCode::ServFail => "SERVFAIL".to_owned(),
        ResponseCode::Refused => "REFUSED".to_owned(),
        ResponseCode::FormErr => "FORMERR".to_owned(),
        // The module `referrals` reports a referral as an error with the code NOERROR.
        ResponseCode::NoError => "the resolver sent a referral; it must offer recursion".to_owned(),
        other => other.to_string(),
    }
}

fn setup_error(error: &NetError) -> DnsError {
    DnsError::Temporary(format!("cannot set up the DNS resolver: {error}"))
}

#[async_trait]
impl Dns for Resolver {
    async fn mx(&self, domain: &str) -> Result<Vec<Mx>, DnsError> {
        if let Some(cached) = self.mx_cache.get(domain, SystemClock.instant()) {
            return cached;
        }
        let name = name::parse(domain).ok_or(DnsError::NoName)?;
        let (answer, ttl) = match self.look_up_records(name, RecordType::MX).await {
            Ok(RecordSet { records, ttl, .. }) => (mx_hosts(&records), ttl),
            Err(NoRecords { error, ttl }) => (Err(error), ttl),
        };
        self.mx_cache.put(domain, &answer, SystemClock.instant(), ttl);
        answer
    }

    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError> {
        if let Some(cached) = self.address_cache.get(host, SystemClock.instant()) {
            return cached;
        }
        let name = name::parse(host).ok_or(DnsError::NoName)?;
        let (ipv6, ipv4) = tokio::join!(
            Box::pin(self.look_up_records(name.clone(), RecordType::AAAA)),
            Box::pin(self.look_up_records(name, RecordType::A))
        );
        // A family that failed temporarily is valid for no time at all, so the answer is not
        // cached.
        let ttl = ttl_of(&ipv6).min(ttl_of(&ipv4));
        let answer = merge_families(ipv6, ipv4);
        self.address_cache.put(host, &answer, SystemClock.instant(), ttl);
        answer
    }

    async fn listing(&self, name: &str) -> Result<Vec<IpAddr>, DnsError> {
        // Lists of IPv6 addresses also answer with A records (RFC 5782 §2.4).
        self.addresses_of_family(
            &self.dns_list_cache,
            name,
            RecordType::A,
            Verification::OwnServersOnly,
        )
        .await
    }

    fn in_hosts_file(&self, host: &str) -> Vec<IpAddr> {
        self.hosts_file.addresses(host, SystemClock.instant())
    }

    fn completions(&self, host: &str) -> Vec<String> {
        let Some(list) = &self.search_list else { return Vec::new() };
        list.completions(host, SystemClock.instant())
    }

    async fn family(&self, host: &str, v6: bool) -> Result<Vec<IpAddr>, DnsError> {
        let cache = if v6 { &self.ipv6_cache } else { &self.ipv4_cache };
        let kind = if v6 { RecordType::AAAA } else { RecordType::A };
        self.addresses_of_family(cache, host, kind, Verification::ConfirmDenials).await
    }

    async fn names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        self.look_up_ptr(address, || Verification::ConfirmDenials).await
    }

    async fn client_names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        self.look_up_ptr(address, || self.count_client_and_choose_verification()).await
    }

    async fn texts(&self, owner: &str) -> Result<Vec<String>, DnsError> {
        if let Some(cached) = self.txt_cache.get(owner, SystemClock.instant()) {
            return cached;
        }
        let name = name::parse(owner).ok_or(DnsError::NoName)?;
        let (answer, ttl) = match self.look_up_records(name, RecordType::TXT).await {
            Ok(RecordSet { records, ttl, .. }) => (Ok(txt_strings(&records)), ttl),
            Err(NoRecords { error, ttl }) => (Err(error), ttl),
        };
        self.txt_cache.put(owner, &answer, SystemClock.instant(), ttl);
        answer
    }

    async fn tlsa(&self, host: &str, port: u16) -> Result<Dane, DnsError> {
        self.dane(host, port).await
    }

    async fn signed_mx(&self, domain: &str) -> Result<Option<String>, DnsError> {
        self.owner_of_signed_mx(domain).await
    }
}

/// Returns mail hosts in the order of their preference.
fn mx_hosts(records: &[RData]) -> Result<Vec<Mx>, DnsError> {
    let hosts = records.iter().filter_map(|data| match data {
        RData::MX(mx) => Some(Mx { preference: mx.preference, host: name::text(&mx.exchange) }),
        _ => None,
    });
    let mut hosts: Vec<Mx> = hosts.collect();
    hosts.sort_by_key(|mx| mx.preference);
    hosts.truncate(MX_HOSTS_MAX);
    if hosts.is_empty() { Err(DnsError::NoRecord) } else { Ok(hosts) }
}

fn ptr_names(records: &[RData]) -> Vec<String> {
    let names = records.iter().filter_map(|data| match data {
        RData::PTR(ptr) => Some(name::text(&ptr.0)),
        _ => None,
    });
    names.take(HOST_ADDRESSES_MAX).collect()
}

/// Returns the text of each TXT record, with its strings joined.
fn txt_strings(records: &[RData]) -> Vec<String> {
    let texts = records.iter().filter_map(|data| match data {
        RData::TXT(txt) => {
            let bytes: Vec<u8> = txt.txt_data.iter().flatten().copied().collect();
            Some(String::from_utf8_lossy(&bytes).into_owned())
        }
        _ => None,
    });
    texts.collect()
}

/// Returns the addresses of both families, or the reason why there are none.
fn merge_families(
    ipv6: Result<RecordSet, NoRecords>,
    ipv4: Result<RecordSet, NoRecords>,
) -> Result<Vec<IpAddr>, DnsError> {
    let mut addresses = Vec::new();
    for family in [&ipv6, &ipv4].into_iter().flatten() {
        // Limit each family on its own, so that many addresses of one do not hide the other.
        let records = family.records.iter().take(HOST_ADDRESSES_MAX);
        addresses.extend(records.filter_map(usable_address));
    }
    if !addresses.is_empty() {
        return Ok(addresses);
    }

    // A temporary failure of either family outweighs a denial of the other. The host may have
    // addresses in the family that failed, so its mail must wait rather than bounce.
    if let Err(NoRecords { error: error @ DnsError::Temporary(_), .. }) = ipv6 {
        return Err(error);
    }
    if let Err(missing) = ipv4 {
        return Err(missing.error);
    }
    match ipv6 {
        Err(missing) => Err(missing.error),
        // There were only addresses that are ignored.
        Ok(_) => Err(DnsError::NoRecord),
    }
}

fn usable_address(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(a) => Some(IpAddr::V4(a.0)),
        // ::ffff:192.0.2.1 is an IPv4 address, which belongs in an A record. No mail is sent to it
        // as an IPv6 address.
        RData::AAAA(aaaa) if aaaa.0.to_ipv4_mapped().is_some() => None,
        RData::AAAA(aaaa) => Some(IpAddr::V6(aaaa.0)),
        _ => None,
    }
}

fn ttl_of(answer: &Result<RecordSet, NoRecords>) -> Duration {
    match answer {
        Ok(found) => found.ttl,
        Err(missing) => missing.ttl,
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::{
        op::{Message, OpCode},
        rr::{Record, rdata::CNAME},
    };
    use tokio::net::UdpSocket;

    use super::*;

    /// Answers one question, with an alias of a short TTL or with the address of its target.
    async fn answer_without_chain(server: &UdpSocket) {
        let mut datagram = [0; 512];
        let (length, client) = server.recv_from(&mut datagram).await.unwrap();
        let question = Message::from_vec(&datagram[..length]).unwrap();
        let query = question.queries[0].clone();
        let owner = query.name().clone();
        let target = Name::from_ascii("target.example.").unwrap();
        let record = if owner == target {
            Record::from_rdata(owner, 3600, RData::A(A(Ipv4Addr::new(192, 0, 2, 1))))
        } else {
            Record::from_rdata(owner, 30, RData::CNAME(CNAME(target)))
        };
        let mut answer = Message::response(question.metadata.id, OpCode::Query);
        answer.metadata.recursion_available = true;
        answer.add_answer(record);
        answer.queries.push(query);
        server.send_to(&answer.to_vec().unwrap(), client).await.unwrap();
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a name server for this test")]
    async fn records_expire_with_their_alias() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let dns = Resolver::new(&[server.local_addr().unwrap()]).unwrap();
        let serving = tokio::spawn(async move {
            loop {
                answer_without_chain(&server).await;
            }
        });
        let alias = Name::from_ascii("alias.example.").unwrap();
        let answer = dns.look_up_records(alias, RecordType::A).await;
        serving.abort();
        assert!(answer.is_ok());
        assert_eq!(ttl_of(&answer), Duration::from_secs(30));
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a name server for this test")]
    async fn questions_of_sessions_do_not_delay_those_of_deliveries() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let dns = Resolver::new(&[server.local_addr().unwrap()]).unwrap();
        let all = u32::try_from(limits::DNS_QUESTIONS_MAX).unwrap();
        let _taken = dns.session_question_permits.acquire_many(all).await.unwrap();
        let mut session = dns.mx("session.example");
        let mut delivery = dns.mx("delivery.example");
        let mut datagram = [0; 512];
        let length = tokio::select! {
            biased;
            answer = Scope::of(Task::Session).catch(session.as_mut()) => panic!("{answer:?}"),
            answer = Scope::of(Task::Delivery).catch(delivery.as_mut()) => panic!("{answer:?}"),
            length = server.recv(&mut datagram) => length.unwrap(),
        };
        let first = Message::from_vec(&datagram[..length]).unwrap();
        assert_eq!(first.queries[0].name().to_ascii(), "delivery.example.");
    }
}
