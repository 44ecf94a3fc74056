//! DNS data of `dev`: zone files that users can edit, and generated names of loopback addresses.
//!
//! Each `NAME.zone` in the directory is the zone NAME in the usual format (RFC 1035 §5; `$ORIGIN`
//! is set to it). Wildcards work (RFC 4592), and records in a file take precedence over generated
//! ones. If a file cannot be parsed, its whole zone answers SERVFAIL, as with any other server, and
//! a warning is logged. The line `@ BROKEN` causes this on purpose.

mod file;
pub(super) mod internet;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    str::FromStr,
};

use hickory_proto::rr::{
    LowerName, Name, RData, Record, RecordType, RrKey,
    rdata::{A, PTR, SOA},
};

use super::files::{self, Stamp};

/// TTL of generated records: short, so that changes of a zone file are seen soon.
const ZONE_TTL_SECONDS: u32 = 5;

/// Maximum size of a zone file, so that a mistake does not fill the memory.
const ZONE_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The line of a zone file that makes the zone answer SERVFAIL.
pub(super) const BROKEN: &str = "@ BROKEN";

/// Domain of the generated names, such as `127-10-1-1.host.example`.
const HOST_DOMAIN: &str = "host.example.";
/// Domain in which the names of addresses are looked up (RFC 1035 §3.5).
const REVERSE_DOMAIN: &str = "in-addr.arpa.";
/// Maximum number of aliases that are followed for a question.
const CNAME_CHAIN_MAX: usize = 8;

/// Answer to a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ZoneAnswer {
    /// Records. An alias comes before the records of its target.
    Records(Vec<Record>),
    /// The name exists, but has no such record. With the zone's SOA record, if there is one.
    NoRecord(Option<Record>),
    /// The name does not exist (NXDOMAIN). With the zone's SOA record, if there is one.
    NoName(Option<Record>),
    /// The zone's file cannot be parsed, or asks for this answer (SERVFAIL).
    Failure,
}

/// The treatment of names that no zone file has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OtherNames {
    /// Only the generated names of the addresses in [`has_name`] exist. This is used with the
    /// built-in policy.
    #[default]
    Missing,
    /// Hosts and domains get made-up records, and every IPv4 address has a name, so that a user's
    /// policy finds its destinations. [`internet::answer`] has the exceptions.
    Invented,
}

/// All zones, as the files in the directory had them at one time.
#[derive(Debug, Default)]
pub(super) struct Zones {
    /// The zones by their origins.
    zones: BTreeMap<LowerName, ZoneState>,
    /// The state of the files when they were read, by which changes are detected.
    stamps: Vec<(PathBuf, Stamp)>,
    pub(super) others: OtherNames,
}

#[derive(Debug)]
enum ZoneState {
    Loaded(Zone),
    /// The zone answers SERVFAIL, because its file is faulty or asks for that.
    Broken,
}

#[derive(Debug, Default)]
struct Zone {
    records: file::Records,
    /// All names that have records, and the names above them within the zone.
    names: BTreeSet<LowerName>,
}

impl Zones {
    /// Reads the zone files in `dir`. Returns the zones, and the errors of files that could not be
    /// read.
    pub(super) fn load(dir: &Path) -> std::io::Result<(Self, Vec<String>)> {
        let stamps = files::zone_files(dir)?;
        let mut zones = BTreeMap::new();
        let mut faults = Vec::new();
        for (path, _) in &stamps {
            let stem = path.file_stem().unwrap_or_default().to_string_lossy();
            let Some(origin) = ppsw_dns::name::parse(&stem) else {
                faults.push(format!("{}: its name is not a domain", path.display()));
                continue;
            };
            let zone = match read_zone(path, &origin) {
                Ok(zone) => zone,
                Err(fault) => {
                    faults.push(format!("{}: {fault}", path.display()));
                    ZoneState::Broken
                }
            };
            zones.insert(LowerName::new(&origin), zone);
        }
        Ok((Self { zones, stamps, others: OtherNames::Missing }, faults))
    }

    /// Whether the files in `dir` have changed since they were read.
    pub(super) fn stale(&self, dir: &Path) -> bool {
        files::zone_files(dir).is_ok_and(|stamps| stamps != self.stamps)
    }

    /// Answers a question, following CNAME records.
    pub(super) fn answer(&self, name: &LowerName, kind: RecordType) -> ZoneAnswer {
        let mut records = Vec::new();
        let mut name = name.clone();
        for _ in 0..CNAME_CHAIN_MAX {
            match self.answer_once(&name, kind) {
                ZoneAnswer::Records(found) => {
                    let alias = if kind == RecordType::CNAME { None } else { cname_target(&found) };
                    records.extend(found);
                    match alias {
                        Some(target) => name = target,
                        None => return ZoneAnswer::Records(records),
                    }
                }
                // The alias is an answer, even if its target has none.
                _ if !records.is_empty() => return ZoneAnswer::Records(records),
                other => return other,
            }
        }
        // The aliases form a loop, or their chain is too long.
        ZoneAnswer::Failure
    }

    /// Answers without following a CNAME. A name that is in no file may get a generated answer.
    fn answer_once(&self, name: &LowerName, kind: RecordType) -> ZoneAnswer {
        let answer = self.answer_from_files(name, kind);
        if matches!(answer, ZoneAnswer::NoName(_))
            && let Some(generated) = self.generated_answer(name, kind)
        {
            return generated;
        }
        answer
    }

    /// Answers from the closest zone above `name`.
    fn answer_from_files(&self, name: &LowerName, kind: RecordType) -> ZoneAnswer {
        let mut origin = name.clone();
        while !origin.is_root() {
            match self.zones.get(&origin) {
                Some(ZoneState::Loaded(zone)) => return zone.answer(&origin, name, kind),
                Some(ZoneState::Broken) => return ZoneAnswer::Failure,
                None => origin = origin.base_name(),
            }
        }
        ZoneAnswer::NoName(None)
    }

    fn generated_answer(&self, name: &LowerName, kind: RecordType) -> Option<ZoneAnswer> {
        match self.others {
            OtherNames::Missing => answer_for_address(name, kind, has_name),
            OtherNames::Invented => {
                answer_for_address(name, kind, |_| true).or_else(|| internet::answer(name, kind))
            }
        }
    }
}

impl Zone {
    fn answer(&self, origin: &LowerName, name: &LowerName, kind: RecordType) -> ZoneAnswer {
        let answer = if self.names.contains(name) {
            self.answer_from_owner(name, name, kind)
        } else if let Some(wildcard) = self.wildcard_for(origin, name) {
            self.answer_from_owner(&wildcard, name, kind)
        } else {
            return ZoneAnswer::NoName(self.soa(origin));
        };
        answer.unwrap_or_else(|| ZoneAnswer::NoRecord(self.soa(origin)))
    }

    /// Returns the wildcard that covers a name which does not exist, if the zone has one.
    fn wildcard_for(&self, origin: &LowerName, name: &LowerName) -> Option<LowerName> {
        // Only a wildcard directly below the closest existing ancestor applies (RFC 4592 §3.3.1).
        // For example, `*.w` covers `q.r.w`, but no longer does so once `r.w` exists.
        let mut encloser = name.base_name();
        while !self.names.contains(&encloser) && origin.zone_of(&encloser) && encloser != *origin {
            encloser = encloser.base_name();
        }
        let star = Name::from_str("*").ok()?;
        let wildcard = LowerName::new(&star.append_domain(&Name::from(encloser)).ok()?);
        if self.names.contains(&wildcard) { Some(wildcard) } else { None }
    }

    /// Answers with the records of `owner`, or else its CNAME, renamed to `name`. The two names
    /// differ if `owner` is a wildcard.
    fn answer_from_owner(
        &self,
        owner: &LowerName,
        name: &LowerName,
        kind: RecordType,
    ) -> Option<ZoneAnswer> {
        let set = [kind, RecordType::CNAME]
            .into_iter()
            .find_map(|kind| self.records.get(&RrKey::new(owner.clone(), kind)))?;
        let records = set.records_without_rrsigs().cloned().map(|mut record| {
            record.name = Name::from(name.clone());
            record
        });
        Some(ZoneAnswer::Records(records.collect()))
    }

    fn soa(&self, origin: &LowerName) -> Option<Record> {
        let set = self.records.get(&RrKey::new(origin.clone(), RecordType::SOA))?;
        set.records_without_rrsigs().next().cloned()
    }
}

/// Returns the target if the records consist of a single CNAME.
fn cname_target(records: &[Record]) -> Option<LowerName> {
    let [record] = records else { return None };
    let RData::CNAME(target) = &record.data else { return None };
    Some(LowerName::new(&target.0))
}

/// Reads the zone in a file.
fn read_zone(path: &Path, origin: &Name) -> Result<ZoneState, file::ZoneError> {
    let text = files::read_text(path, ZONE_FILE_BYTES_MAX)?;
    if text.lines().any(|line| line.trim_end() == BROKEN) {
        return Ok(ZoneState::Broken);
    }
    let records = file::parse(&text, origin)?;
    let names = existing_names(&records, origin);
    Ok(ZoneState::Loaded(Zone { records, names }))
}

/// Returns the owners of the records, and their ancestors in the zone. A name also exists if only
/// names below it have records.
fn existing_names(records: &file::Records, origin: &Name) -> BTreeSet<LowerName> {
    let mut names = BTreeSet::from([LowerName::new(origin)]);
    for key in records.keys() {
        let mut name = key.name().clone();
        while LowerName::new(origin).zone_of(&name) {
            let is_new = names.insert(name.clone());
            // The ancestors of a known name were added together with it.
            if !is_new {
                break;
            }
            name = name.base_name();
        }
    }
    names
}

/// Answers questions about the generated names of addresses, in both directions.
///
/// For example, `127-10-1-2.host.example` has the address `127.10.1.2`, and
/// `2.1.10.127.in-addr.arpa` points back to that name. Returns `None` if `name` has neither form,
/// or if `has_name` rejects the address.
fn answer_for_address(
    name: &LowerName,
    kind: RecordType,
    has_name: fn(Ipv4Addr) -> bool,
) -> Option<ZoneAnswer> {
    let text = name.to_string();
    if let Some(labels) = text.strip_suffix(HOST_DOMAIN).and_then(|rest| rest.strip_suffix('.')) {
        let address = parse_address(labels, '-').filter(|&address| has_name(address))?;
        return Some(single_record(name, kind, RData::A(A(address))));
    }
    let labels = text.strip_suffix(REVERSE_DOMAIN)?.strip_suffix('.')?;
    let [a, b, c, d] = parse_address(labels, '.')?.octets();
    if !has_name(Ipv4Addr::new(d, c, b, a)) {
        return None;
    }
    let host = Name::from_str(&format!("{d}-{c}-{b}-{a}.{HOST_DOMAIN}")).ok()?;
    Some(single_record(name, kind, RData::PTR(PTR(host))))
}

/// Answers a question about a name whose only record is `data`.
fn single_record(name: &LowerName, kind: RecordType, data: RData) -> ZoneAnswer {
    let name = Name::from(name.clone());
    if data.record_type() != kind {
        // A resolver caches a negative answer only if it comes with an SOA record. Generated names
        // have no zone to take one from, so each name poses as a zone of its own.
        let timer_seconds = ZONE_TTL_SECONDS as i32;
        let soa = SOA::new(
            name.clone(),
            name.clone(),
            1,
            timer_seconds,
            timer_seconds,
            timer_seconds,
            ZONE_TTL_SECONDS,
        );
        return ZoneAnswer::NoRecord(Some(Record::from_rdata(
            name,
            ZONE_TTL_SECONDS,
            RData::SOA(soa),
        )));
    }
    ZoneAnswer::Records(vec![Record::from_rdata(name, ZONE_TTL_SECONDS, data)])
}

fn parse_address(text: &str, separator: char) -> Option<Ipv4Addr> {
    let octets: Vec<u8> = text.split(separator).map(str::parse).collect::<Result<_, _>>().ok()?;
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(octets).ok()?))
}

/// Whether an address has a name: 127.0.0.0/9 (the organisation's machines) and 127.200.0.0/17
/// (outside hosts that have names).
///
/// A test can play a client without reverse DNS by connecting from another loopback address, such
/// as `127.200.128.1`.
fn has_name(address: Ipv4Addr) -> bool {
    matches!(address.octets(), [127, 0..=127, _, _] | [127, 200, 0..=127, _])
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test\'s own files")]
mod tests {
    use std::fs;

    use super::*;

    fn ask(zones: &Zones, name: &str, kind: RecordType) -> Result<Vec<String>, &'static str> {
        match zones.answer(&LowerName::new(&Name::from_str(name).unwrap()), kind) {
            ZoneAnswer::Records(records) => {
                Ok(records.iter().map(|record| record.data.to_string()).collect())
            }
            ZoneAnswer::NoRecord(_) => Err("no record"),
            ZoneAnswer::NoName(_) => Err("no name"),
            ZoneAnswer::Failure => Err("failure"),
        }
    }

    #[test]
    fn zone_files_support_wildcards_aliases_and_faults() {
        let dir = tempfile::tempdir().unwrap();
        let zone = "$TTL 5\n@ SOA ns host 1 2 3 4 5\n@ MX 10 sink\nsink A 127.10.0.1\na.b TXT \"x y\"\n\
                    www CNAME sink\n*.w A 127.10.0.2\nloop CNAME loop\n";
        fs::write(dir.path().join("example.org.zone"), zone).unwrap();
        fs::write(dir.path().join("broken.example.org.zone"), "$TTL 5\n@ NONSENSE\n").unwrap();
        let (zones, faults) = Zones::load(dir.path()).unwrap();
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert_eq!(ask(&zones, "EXAMPLE.org.", RecordType::MX).unwrap(), ["10 sink.example.org."]);
        assert_eq!(
            ask(&zones, "www.example.org.", RecordType::A).unwrap(),
            ["sink.example.org.", "127.10.0.1"]
        );
        assert_eq!(ask(&zones, "q.r.w.example.org.", RecordType::A).unwrap(), ["127.10.0.2"]);
        assert_eq!(ask(&zones, "q.w.example.org.", RecordType::MX), Err("no record"));
        assert_eq!(ask(&zones, "b.example.org.", RecordType::A), Err("no record"));
        assert_eq!(ask(&zones, "c.b.example.org.", RecordType::A), Err("no name"));
        assert_eq!(ask(&zones, "loop.example.org.", RecordType::A), Err("failure"));
        assert_eq!(ask(&zones, "x.broken.example.org.", RecordType::A), Err("failure"));
        assert_eq!(ask(&zones, "example.net.", RecordType::A), Err("no name"));

        assert!(!zones.stale(dir.path()));
        fs::write(dir.path().join("example.net.zone"), "$TTL 5\n@ A 127.10.0.3\n").unwrap();
        assert!(zones.stale(dir.path()));
        let (zones, _) = Zones::load(dir.path()).unwrap();
        assert_eq!(ask(&zones, "example.net.", RecordType::A).unwrap(), ["127.10.0.3"]);
    }

    #[test]
    fn loopback_addresses_have_names_both_ways() {
        let zones = Zones::default();
        for (reverse, host, address) in [
            ("1.1.10.127.in-addr.arpa.", "127-10-1-1.host.example.", "127.10.1.1"),
            ("255.127.200.127.in-addr.arpa.", "127-200-127-255.host.example.", "127.200.127.255"),
        ] {
            assert_eq!(ask(&zones, reverse, RecordType::PTR).unwrap(), [host]);
            assert_eq!(ask(&zones, host, RecordType::A).unwrap(), [address]);
            assert_eq!(ask(&zones, host, RecordType::MX), Err("no record"));
        }
        assert_eq!(ask(&zones, "0.128.200.127.in-addr.arpa.", RecordType::PTR), Err("no name"));
        assert_eq!(ask(&zones, "127-200-128-0.host.example.", RecordType::A), Err("no name"));
        assert_eq!(ask(&zones, "1.0.0.10.in-addr.arpa.", RecordType::PTR), Err("no name"));
    }

    #[test]
    fn invented_names_take_mail_and_are_on_no_list() {
        let zones = Zones { others: OtherNames::Invented, ..Zones::default() };
        assert_eq!(ask(&zones, "163.example.", RecordType::MX).unwrap(), ["10 sink.example."]);
        assert_eq!(ask(&zones, "sink.example.", RecordType::A).unwrap(), ["203.0.113.25"]);
        assert_eq!(ask(&zones, "10-0-0-1.host.example.", RecordType::A).unwrap(), ["10.0.0.1"]);
        assert_eq!(ask(&zones, "any.example.", RecordType::TXT), Err("no record"));
        for name in ["5.113.0.203.bl.example.", "_mta-sts.any.example.", "any.invalid."] {
            assert_eq!(ask(&zones, name, RecordType::A), Err("no name"), "{name}");
        }
    }

    #[test]
    fn quoted_texts_may_be_in_parentheses() {
        let dir = tempfile::tempdir().unwrap();
        let zone = "$TTL 5\n  ; a \" comment\nkey TXT ( \"v=1; p=(a\" ; half\n \"b)\" )\n";
        fs::write(dir.path().join("example.org.zone"), zone).unwrap();
        let (zones, faults) = Zones::load(dir.path()).unwrap();
        assert_eq!(faults, [""; 0]);
        assert_eq!(ask(&zones, "key.example.org.", RecordType::TXT).unwrap(), ["v=1; p=(ab)"]);
    }

    #[test]
    fn underscores_may_be_anywhere_in_names() {
        let dir = tempfile::tempdir().unwrap();
        let zone = "$TTL 5\n@ SOA ns a_b 1 2 3 4 5\n@ MX 10 mail_gw\nmail_gw A 127.10.0.1\n\
                    mail_gw.x_y CNAME mail_gw\n_dmarc TXT \"v=DMARC1; x_y\"\n";
        fs::write(dir.path().join("my_dept.example.zone"), zone).unwrap();
        let (zones, faults) = Zones::load(dir.path()).unwrap();
        assert_eq!(faults, [""; 0]);
        let ask = |name: &str, kind| {
            let name = Name::from_ascii(name).unwrap();
            match zones.answer(&LowerName::new(&name), kind) {
                ZoneAnswer::Records(records) => {
                    records.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
                }
                other => panic!("{name}: {other:?}"),
            }
        };
        assert_eq!(ask("my_dept.example.", RecordType::MX), ["10 mail_gw.my_dept.example."]);
        assert_eq!(ask("mail_gw.my_dept.example.", RecordType::A), ["127.10.0.1"]);
        assert_eq!(
            ask("mail_gw.x_y.my_dept.example.", RecordType::A),
            ["mail_gw.my_dept.example.", "127.10.0.1"]
        );
        assert_eq!(ask("_dmarc.my_dept.example.", RecordType::TXT), ["v=DMARC1; x_y"]);
    }
}
