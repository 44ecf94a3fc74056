//! Invents the records of names that no zone file has, so that any policy finds its destinations.

use std::net::{Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::{
    LowerName, Name, RData, RecordType,
    rdata::{A, AAAA, MX},
};

use super::{ZoneAnswer, single_record};

/// The addresses of every host. Nodes connect to the sink instead. A loopback address would mean
/// "listed" in the answer of a DNS list, and many policies refuse it for a mail exchanger.
const HOST_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 25);
const HOST_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x25);

/// The mail exchanger of every domain.
const EXCHANGER: &str = "sink.example.";

/// Returns the invented records of a domain as the lines of its zone file.
pub(crate) fn apex_records() -> String {
    format!("@ MX 10 {EXCHANGER}\n@ A {HOST_V4}\n@ AAAA {HOST_V6}\n")
}

/// Returns `None` for names that should not exist.
pub(super) fn answer(name: &LowerName, kind: RecordType) -> Option<ZoneAnswer> {
    let text = name.to_string();
    let labels: Vec<&str> = text.split_terminator('.').collect();
    let is_reserved = matches!(labels.last(), Some(&("invalid" | "arpa")));
    let is_attribute = labels.iter().any(|label| label.starts_with('_'));
    let is_in_dns_list =
        labels.get(..4).is_some_and(|first| first.iter().copied().all(is_address_label));
    if is_reserved || is_attribute || is_in_dns_list {
        return None;
    }

    let data = match kind {
        RecordType::MX => RData::MX(MX::new(10, Name::from_ascii(EXCHANGER).ok()?)),
        RecordType::AAAA => RData::AAAA(AAAA(HOST_V6)),
        _ => RData::A(A(HOST_V4)),
    };
    Some(single_record(name, kind, data))
}

/// Whether a label looks like an octet or a nibble of a reversed IP address.
fn is_address_label(label: &str) -> bool {
    label.len() <= 3 && u16::from_str_radix(label, 16).is_ok()
}
