//! The unwelcome clients of the cases `junk` and `crowd`.
//!
//! Each has an address of its own, without a PTR record, which it announces by the PROXY protocol.
//! The addresses are reserved ones (RFC 1112 §4), because there are too few for documentation.

use std::{fs, net::Ipv4Addr};

use super::paced::Paced;
use crate::cluster::Cluster;

pub(super) const DNSBL: &str = "dnsbl.example";
/// A HELO name that no server refuses.
pub(super) const NAME: &str = "host.stranger.example";
/// The headings for [`good_mail`].
pub(super) const GOOD_MAIL: &str = "good messages accepted | refused | p99 ms to the 250";

/// The first octet of the addresses that [`DNSBL`] lists.
pub(super) const LISTED: u8 = 240;
pub(super) const UNLISTED: u8 = 241;

pub(super) const fn address(network: u8, number: usize) -> Ipv4Addr {
    let [.., high, middle, low] = number.to_be_bytes();
    Ipv4Addr::new(network, high, middle, low)
}

/// Gives their zones to the name server of a cluster.
pub(super) fn publish(cluster: &Cluster) {
    let head = "$TTL 3600\n@ SOA ns.example.org. postmaster.example.org. 1 3600 3600 3600 3600\n\
                @ NS ns.example.org.\n";
    let dir = cluster.dir().join("dns");
    let list = format!("{head}*.{LISTED} A 127.0.0.2\n*.{LISTED} TXT \"This host sends spam\"\n");
    fs::write(dir.join(format!("{DNSBL}.zone")), list).unwrap();
    for network in [LISTED, UNLISTED] {
        fs::write(dir.join(format!("{network}.in-addr.arpa.zone")), head).unwrap();
    }
}

/// Formats the table cells for the mail of the day.
pub(super) fn good_mail(paced: &Paced) -> String {
    let wait = paced.replies.per_mille(990).as_millis();
    format!("{} | {} | {wait}", paced.accepted, failures(&paced.refused))
}

/// Formats the number of errors, with the first one.
pub(super) fn failures(errors: &[String]) -> String {
    errors.first().map_or_else(|| "0".to_owned(), |first| format!("{} ({first})", errors.len()))
}
