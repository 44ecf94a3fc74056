//! The resolver of the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use regex::Regex;
use tokio::net::UdpSocket;

use super::hosts::{BRANCHES, LIMITED, TROUBLED, branch};
use crate::sites::{Site, Source};

const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;

#[derive(Default)]
pub(super) struct Zone {
    /// The types and the data of the records, by their name.
    records: BTreeMap<String, Vec<(String, String)>>,
    hosts: BTreeMap<IpAddr, String>,
}

impl Zone {
    pub(super) fn new(site: &Site, policies: &str) -> Self {
        let mut zone = Self::default();
        zone.add(". NS far.example");
        zone.add(include_str!("zone.txt"));
        let mut names = BTreeSet::from([site.domain]);
        names.extend(LIMITED.map(|(name, _)| name));
        names.extend(TROUBLED.map(|(name, ..)| name));
        if let Source::Postfix(folder) = &site.source {
            zone.add(&fs::read_to_string(folder.with_file_name("dns.txt")).unwrap());
        } else {
            let name = Regex::new(r"(?-u)([a-z0-9-]+\.)+(example|edu|com|net|org|uk)\b").unwrap();
            names.extend(name.find_iter(policies).map(|found| found.as_str()));
        }
        if let Some(machine) = site.machine {
            zone.add(&machine.records());
        }
        for name in names {
            if !zone.records.contains_key(name) {
                zone.add(&format!("{name} HOST"));
            }
        }
        if matches!(site.source, Source::Edited(_)) {
            for domain in (0..BRANCHES).map(branch) {
                zone.add(&format!("{domain} MX 10 mx.{domain}\nmx.{domain} HOST"));
            }
        }
        zone
    }

    /// Adds lines in the format of `zone.txt`.
    pub(super) fn add(&mut self, text: &str) {
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, rest) = line.split_once(' ').unwrap();
            let (kind, data) = rest.split_once(' ').unwrap_or((rest, ""));
            if kind == "HOST" {
                let number = u8::try_from(self.hosts.len() + 1).expect("at most 255 hosts");
                self.add(&format!("{name} A 203.0.113.{number}\n{name} MX 10 {name}"));
                continue;
            }
            if kind == "A" || kind == "AAAA" {
                self.hosts.insert(data.parse().unwrap(), name.to_owned());
            }
            let records = self.records.entry(name.trim_end_matches('.').to_owned()).or_default();
            records.push((kind.to_owned(), data.to_owned()));
        }
    }

    pub(super) fn host_names(&self) -> Vec<String> {
        self.hosts.values().cloned().collect()
    }

    pub(super) fn host_name(&self, address: IpAddr) -> String {
        self.hosts.get(&address).cloned().unwrap_or_else(|| address.to_string())
    }

    /// Answers a question (RFC 1035 §4).
    fn answer(&self, question: &[u8]) -> Vec<u8> {
        let mut labels = Vec::new();
        let mut at = 12;
        while question[at] > 0 {
            let end = at + 1 + usize::from(question[at]);
            labels.push(String::from_utf8_lossy(&question[at + 1..end]).to_lowercase());
            at = end;
        }
        let asked = u16::from_be_bytes([question[at + 1], question[at + 2]]);
        let records = self.records.get(&labels.join(".")).map_or(&[][..], Vec::as_slice);
        let code = match records {
            [] => NXDOMAIN,
            [(kind, _)] if kind == "FAIL" => SERVFAIL,
            _ => 0,
        };
        let found: Vec<_> =
            records.iter().filter_map(|(kind, data)| encode(kind, data, asked)).collect();
        let header = [0x85, 0x80 | code, 0, 1, 0, found.len() as u8, 0, 0, 0, 0];
        let mut answer = [&question[..2], &header, &question[12..at + 5]].concat();
        for data in found {
            answer.extend([0xc0, 12]);
            answer.extend(asked.to_be_bytes());
            // The class IN, and an hour to live.
            answer.extend([0, 1, 0, 0, 0x0e, 0x10]);
            answer.extend((data.len() as u16).to_be_bytes());
            answer.extend(data);
        }
        answer
    }
}

pub(super) async fn serve(socket: UdpSocket, zone: Arc<Zone>) {
    let mut question = [0; 1_500];
    while let Ok((length, client)) = socket.recv_from(&mut question).await {
        socket.send_to(&zone.answer(&question[..length]), client).await.unwrap();
    }
}

/// Returns the data of a record if it has the type that was asked for.
fn encode(kind: &str, data: &str, asked: u16) -> Option<Vec<u8>> {
    match (kind, asked) {
        ("A", 1) => Some(data.parse::<Ipv4Addr>().unwrap().octets().to_vec()),
        ("NS", 2) | ("PTR", 12) => Some(encode_name(data)),
        ("MX", 15) => {
            let (preference, host) = data.split_once(' ').unwrap();
            Some([vec![0, preference.parse().unwrap()], encode_name(host)].concat())
        }
        ("TXT", 16) => Some(data.as_bytes().chunks(255).flat_map(with_length).collect()),
        ("AAAA", 28) => Some(data.parse::<Ipv6Addr>().unwrap().octets().to_vec()),
        _ => None,
    }
}

fn encode_name(name: &str) -> Vec<u8> {
    let labels = name.split('.').filter(|label| !label.is_empty());
    labels.flat_map(|label| with_length(label.as_bytes())).chain([0]).collect()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&[bytes.len() as u8], bytes].concat()
}
