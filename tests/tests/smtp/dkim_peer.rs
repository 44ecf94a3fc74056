//! Generated messages verify in both directions with dkimpy (Debian's python3-dkim).
//!
//! `PPSW_DKIM_MESSAGES` sets their number, and `PPSW_DKIM_SEED` selects other ones.

use std::{env, fs, io::Write as _, net::IpAddr, path::Path, process::Command};

use async_trait::async_trait;
use aws_lc_rs::{
    rand::SystemRandom,
    signature::{RSA_PKCS1_SHA256, RsaKeyPair},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_sender_auth::{
    BodyHashes, Family, Hashes, Lookup, LookupError,
    arc::{self, ChainResult},
    dkim::{self, DkimResult, Key},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

const NAMES: [&str; 10] =
    ["To", "to", "Cc", "CC", "Subject", "Date", "References", "List-Id", "Sender", "X-Other"];

/// Pieces of a line. Form feeds are inside words, because dkimpy strips them from the ends of a value.
const WORDS: [&[u8]; 12] = [
    b" ",
    b"  ",
    b"\t",
    b" \t ",
    b"a",
    b"Word",
    b"\xe9",
    b"\xc2\xa0",
    b"a\x0c\x0bb",
    b":",
    b"; b=",
    b".",
];

const FORMS: [&str; 4] = ["simple/simple", "simple/relaxed", "relaxed/simple", "relaxed/relaxed"];

struct Message {
    header: Vec<u8>,
    body: Vec<u8>,
}

impl Message {
    fn generate(random: &mut StdRng) -> Self {
        let mut header = Vec::new();
        let count = random.random_range(1..10);
        let author = random.random_range(0..count);
        for number in 0..count {
            let name = if number == author { "From" } else { NAMES.choose(random).unwrap() };
            header.extend(format!("{name}:").bytes());
            add_line(random, &mut header);
            while random.random_ratio(1, 3) {
                header.push(*b" \t".choose(random).unwrap());
                add_line(random, &mut header);
            }
        }
        let mut body = Vec::new();
        let lines = if random.random_ratio(1, 100) { 3_000 } else { 8 };
        for _ in 0..random.random_range(0..lines) {
            add_line(random, &mut body);
        }
        Self { header, body }
    }

    /// Feeds the body in random pieces.
    fn hashed(&self, mut hashes: BodyHashes, random: &mut StdRng) -> Hashes {
        let longest = *[1, 7, 20_000].choose(random).unwrap();
        let mut rest = self.body.as_slice();
        while !rest.is_empty() {
            let chunk;
            (chunk, rest) = rest.split_at(random.random_range(0..=longest).min(rest.len()));
            hashes.add(chunk);
        }
        hashes.finish()
    }

    fn text(&self) -> Vec<u8> {
        [&self.header, b"\r\n".as_slice(), &self.body].concat()
    }
}

fn add_line(random: &mut StdRng, text: &mut Vec<u8>) {
    for _ in 0..*[0, 1, 1, 2, 3, 12].choose(random).unwrap() {
        text.extend_from_slice(WORDS.choose(random).unwrap());
    }
    text.extend_from_slice(b"\r\n");
}

struct OurKey(RsaKeyPair);

impl Key for OurKey {
    fn domain(&self) -> &str {
        "x.example"
    }

    fn selector(&self) -> &str {
        "ours"
    }

    fn algorithm(&self) -> &str {
        "rsa-sha256"
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let mut signature = vec![0; self.0.public_modulus_len()];
        self.0.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text, &mut signature).unwrap();
        Ok(signature)
    }
}

/// Has the key record of the peer at every name.
struct PeerRecord(String);

#[async_trait]
impl Lookup for PeerRecord {
    async fn texts(&self, _: &str) -> Result<Vec<String>, LookupError> {
        Ok(vec![self.0.clone()])
    }

    async fn addresses(&self, _: &str, _: Family) -> Result<Vec<IpAddr>, LookupError> {
        Err(LookupError::NoRecord)
    }

    async fn mail_hosts(&self, _: &str) -> Result<Vec<String>, LookupError> {
        Err(LookupError::NoRecord)
    }

    async fn names(&self, _: IpAddr) -> Result<Vec<String>, LookupError> {
        Err(LookupError::NoRecord)
    }
}

fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Writes `SELECTOR.key` and `SELECTOR.dns`. Returns the private key as PKCS #8, and the record.
fn new_key(dir: &Path, selector: &str, bits: u32) -> (Vec<u8>, String) {
    let openssl =
        |words: String| output(Command::new("openssl").args(words.split(' ')).current_dir(dir));
    openssl(format!("genrsa -traditional -out {selector}.key {bits}"));
    let public = openssl(format!("rsa -in {selector}.key -pubout -outform DER"));
    let record = format!("v=DKIM1; p={}", BASE64_STANDARD.encode(public));
    fs::write(dir.join(format!("{selector}.dns")), &record).unwrap();
    (openssl(format!("pkcs8 -topk8 -nocrypt -in {selector}.key -outform DER")), record)
}

/// Returns the line that asks the peer to verify our fields, and to sign the message itself.
fn request(message: &Message, key: &OurKey, random: &mut StdRng) -> String {
    let hashes = message.hashed(BodyHashes::for_signing(), random);
    let (kind, ours) = if random.random_ratio(1, 10) {
        let seal = |header: &[u8], chain| {
            arc::seal(key, header, &hashes, "mx;\r\n\tspf=none", chain, 1).unwrap().unwrap()
        };
        let first = seal(&message.header, ChainResult::None);
        ("arc", seal(&[first.as_bytes(), &message.header].concat(), ChainResult::Pass) + &first)
    } else {
        ("dkim", dkim::sign(key, &message.header, &[], &hashes, 1).unwrap())
    };
    let mut fields = vec!["from"];
    fields.extend((0..random.random_range(0..12)).map(|_| NAMES.choose(random).unwrap()));
    let [ours, text] = [ours.into_bytes(), message.text()].map(|text| BASE64_STANDARD.encode(text));
    format!("{kind} {} {} {ours} {text}\n", FORMS.choose(random).unwrap(), fields.join(":"))
}

async fn result(message: &Message, dns: &PeerRecord, random: &mut StdRng) -> DkimResult {
    let hashes = message.hashed(BodyHashes::for_header(&message.header), random);
    dkim::verify(dns, &message.header, &hashes, &[], 1).await[0].result
}

#[tokio::test]
#[ignore = "needs OpenSSL and python3-dkim"]
async fn generated_messages_verify_in_both_directions() {
    let setting = |name, default| env::var(name).map_or(default, |text| text.parse().unwrap());
    let random = &mut StdRng::seed_from_u64(setting("PPSW_DKIM_SEED", 0));
    let messages: Vec<Message> =
        (0..setting("PPSW_DKIM_MESSAGES", 1_000)).map(|_| Message::generate(random)).collect();
    let dir = tempfile::tempdir().unwrap();
    let key = OurKey(RsaKeyPair::from_pkcs8(&new_key(dir.path(), "ours", 2048).0).unwrap());
    // Python signs slowly, so the peer has the shortest key that is valid.
    let dns = PeerRecord(new_key(dir.path(), "peer", 1024).1);

    let mut requests = tempfile::NamedTempFile::new().unwrap();
    for message in &messages {
        requests.write_all(request(message, &key, random).as_bytes()).unwrap();
    }
    let mut peer = Command::new("/usr/bin/python3");
    peer.args(["-c", include_str!("dkim_peer.py")]).current_dir(dir.path());
    let answers = String::from_utf8(output(peer.stdin(requests.reopen().unwrap()))).unwrap();

    assert_eq!(answers.lines().count(), messages.len());
    for (mut message, answer) in messages.into_iter().zip(answers.lines()) {
        let (verdict, theirs) = answer.split_once(' ').unwrap();
        assert_eq!(verdict, "pass", "our signature of {}", message.text().escape_ascii());
        message.header.splice(..0, BASE64_STANDARD.decode(theirs).unwrap());
        let found = result(&message, &dns, random).await;
        assert_eq!(found, DkimResult::Pass, "{}", message.text().escape_ascii());
        message.body.extend_from_slice(b"more\r\n");
        assert_ne!(result(&message, &dns, random).await, DkimResult::Pass);
    }
}
