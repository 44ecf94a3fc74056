//! Makes envelopes from the words of a configuration, and from near misses of them.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use rand::{RngExt as _, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use regex::Regex;

/// Values that no configuration objects to, so that later checks are reached.
const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 50, 0, 1);
const HELO: &str = "client.home.example";
const SENDER: &str = "eve@home.example";

const ODD_HELOS: [&str; 6] =
    ["pc1", "NPI_3F2A", "a..b", "127.50.0.1", "[127.50.0.1]", "mx.home.example"];

#[derive(Debug)]
pub struct Envelope {
    pub client: IpAddr,
    pub submission: bool,
    pub helo: String,
    pub sender: String,
    pub recipients: Vec<String>,
    /// A header field.
    pub field: String,
}

#[derive(Default)]
struct Words {
    clients: Vec<Ipv4Addr>,
    /// The clients of `mynetworks`, and their neighbours.
    trusted: Vec<Ipv4Addr>,
    domains: Vec<String>,
    local_parts: Vec<String>,
    addresses: Vec<String>,
    fields: Vec<String>,
}

pub fn generate(folder: &Path, zone: &str, count: u64, seed: u64) -> Vec<Envelope> {
    let mut random = StdRng::seed_from_u64(seed);
    let words = Words::of(folder, zone, &mut random);
    let master_cf = fs::read_to_string(folder.join("master.cf")).unwrap_or_default();
    let has_submission = master_cf.contains("\nsubmission ");
    let envelope = |_| {
        let random = &mut random;
        let client = match random.random_range(0..10) {
            0..3 => STRANGER,
            3..7 => *words.trusted.choose(random).unwrap(),
            _ => *words.clients.choose(random).unwrap(),
        };
        let helo = match random.random_range(0..16) {
            0 => (*ODD_HELOS.choose(random).unwrap()).to_owned(),
            1 | 2 => words.domain(random),
            _ => HELO.to_owned(),
        };
        let sender = match random.random_range(0..16) {
            0 => String::new(),
            1..9 => words.address(random),
            _ => SENDER.to_owned(),
        };
        // The guide lists these senders among the known differences.
        let is_daemon = sender.to_lowercase().starts_with("mailer-daemon");
        let sender = if is_daemon { String::new() } else { sender.replace('%', ".") };
        let recipients = (0..1 + usize::from(random.random_ratio(1, 8)))
            .map(|_| words.address(random))
            .collect();
        let field = words.fields.choose(random).filter(|_| random.random_ratio(1, 6));
        let field = field.map_or("Subject: Hello", String::as_str).to_owned();
        let submission = has_submission && random.random_ratio(1, 6);
        Envelope { client: client.into(), submission, helo, sender, recipients, field }
    };
    (0..count).map(envelope).collect()
}

impl Words {
    fn of(folder: &Path, zone: &str, random: &mut StdRng) -> Self {
        let files: BTreeSet<_> =
            fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        let (mut words, mut text) =
            (Self::default(), format!("{SENDER} gone@home.example x@nowhere.example\n"));
        let (expression, field) = (
            Regex::new(r"^(?:if )?!?/(.*?[^\\])/").unwrap(),
            Regex::new(r"^[A-Z][\w-]+:").unwrap(),
        );
        for file in files {
            for line in
                fs::read_to_string(&file).unwrap().lines().filter(|line| !line.starts_with('#'))
            {
                let Some(found) = expression.captures(line) else {
                    text += &format!("{line}\n");
                    // The name of a local alias.
                    words.local_parts.extend(
                        line.split_once(": ")
                            .map(|(name, _)| name.to_owned())
                            .filter(|_| file.ends_with("aliases")),
                    );
                    continue;
                };
                for example in (0..4).map(|_| example(&mut found[1].chars().peekable(), random)) {
                    if field.is_match(&example) {
                        words
                            .fields
                            .extend([format!("{example} x"), example.replacen(':', "s: x", 1)]);
                    } else {
                        text += &format!("{example}\n");
                    }
                }
            }
        }
        let all = |pattern: &str, text: &str| -> Vec<String> {
            let pattern = Regex::new(pattern).unwrap();
            let found: BTreeSet<_> =
                pattern.captures_iter(text).map(|found| found[1].to_owned()).collect();
            found.into_iter().collect()
        };
        let domain = r"(?:[a-z0-9-]+\.)+(?:example|local|invalid|edu)";
        words.domains = all(&format!(r"({domain}|localhost)\b"), &text);
        words.addresses = all(&format!(r"(?m)(?:^|[\s,<=:{{])(\w[\w.+=-]*@{domain})\b"), &text);
        words.local_parts.extend(all(r"(?m)(?:^|[\s,])(\w[\w.-]*)@", &text));
        words.local_parts.extend(["postmaster", "root", "nobody"].map(str::to_owned));
        // Only loopback addresses can be clients. The zone adds those that have names or are listed.
        let reversed = all(r"(?m)^((?:\d+\.){3}127)\.", zone);
        let reversed = reversed.iter().map(|name| name.rsplit('.').collect::<Vec<_>>().join("."));
        for network in all(r"\b(127\.[45]\d(?:\.\d+){1,2})", &text).into_iter().chain(reversed) {
            let address: Ipv4Addr =
                network.parse().or_else(|_| format!("{network}.0").parse()).unwrap();
            let near =
                [0, 0, 1, 130, 257].map(|step| Ipv4Addr::from_bits(address.to_bits() + step));
            words.clients.extend(near);
        }
        words.trusted =
            words.clients.iter().copied().filter(|client| client.octets()[1] == 40).collect();
        words
    }

    fn domain(&self, random: &mut StdRng) -> String {
        let domain = self.domains.choose(random).unwrap();
        match random.random_range(0..10) {
            0 | 1 => format!("sub.{domain}"),
            2 => format!("x{domain}"),
            _ => domain.clone(),
        }
    }

    fn address(&self, random: &mut StdRng) -> String {
        let known = self.addresses.choose(random).unwrap();
        let (local, domain) = known.rsplit_once('@').unwrap();
        let other = self.local_parts.choose(random).unwrap();
        match random.random_range(0..32) {
            0..3 => format!("{local}+tag@{domain}"),
            3 => format!("{local}-tag@{domain}"),
            4 => known.to_uppercase(),
            5 => format!("{local}x@{domain}"),
            6 => format!("{local}@sub.{domain}"),
            7 => format!("{local}%home.example@{domain}"),
            8 => other.clone(),
            9 => format!("{other}+tag@{}", self.domain(random)),
            10..14 => format!("{other}@{domain}"),
            14..19 => format!("{other}@{}", self.domain(random)),
            _ => known.clone(),
        }
    }
}

/// Returns a text that a simple regular expression is likely to match.
fn example(pattern: &mut std::iter::Peekable<std::str::Chars<'_>>, random: &mut StdRng) -> String {
    let mut choices = vec![String::new()];
    while let Some(c) = pattern.next() {
        let atom = match c {
            ')' => break,
            '|' => {
                choices.push(String::new());
                continue;
            }
            '^' | '$' => continue,
            '(' => example(pattern, random),
            '[' => {
                let class: String = pattern.by_ref().take_while(|c| *c != ']').collect();
                if class.starts_with('^') { "w".to_owned() } else { class[..1].to_owned() }
            }
            '\\' => pattern.next().unwrap().to_string(),
            '.' => "w".to_owned(),
            _ => c.to_string(),
        };
        let times = match pattern.next_if(|c| "?*+".contains(*c)) {
            Some('?') => random.random_range(0..2),
            Some(_) => random.random_range(1..3),
            None => 1,
        };
        choices.last_mut().unwrap().push_str(&atom.repeat(times));
    }
    choices.choose(random).unwrap().clone()
}
