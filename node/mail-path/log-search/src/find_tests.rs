//! Tests of indexed and scanned searches, with files that grow, are rotated and are compressed.
#![allow(clippy::disallowed_methods, reason = "tests write files")]

use std::{fs, io::Write as _, path::Path, sync::Arc};

use flate2::{Compression, write::GzEncoder};
use ppsw_base::{MessageId, UnixMs};
use ppsw_mail::message::date::rfc3339;

use super::*;
use crate::{Index, Party, Place};

const START: u64 = 1_795_464_000;

fn id(number: u64) -> Id {
    Id::new(&MessageId { second: START + number, counter: 0, node: 1 }.to_string()).unwrap()
}

fn time(number: u64) -> String {
    rfc3339(UnixMs((START + number) * 1_000))
}

fn line(at: u64, event: &str, number: u64, rest: &str) -> String {
    format!(
        "{{\"time\":\"{}\",\"event\":\"{event}\",\"id\":\"{:?}\",{rest}}}\n",
        time(at),
        id(number)
    )
}

/// One message a second, each thousandth for the same user.
fn log(numbers: std::ops::Range<u64>) -> String {
    let message = |number: u64| {
        let to = format!("user{}@a.example", number % 1_000);
        line(number, "arrival", number, &format!("\"recipients\":[\"{to}\"]"))
            + &line(number, "delivery", number, &format!("\"address\":\"{to}\""))
    };
    numbers.map(message).collect()
}

fn since(number: u64) -> Since {
    Since::new((START + number) * 1_000)
}

fn place(dir: &Path) -> Place {
    Place { dir: dir.to_owned(), prefix: "log" }
}

fn index(dir: &Path) -> Arc<Index> {
    Arc::new(Index::new(place(dir)))
}

/// Returns the same files with and without an index.
fn sources(dir: &Path) -> [Source; 2] {
    let index = index(dir);
    index.update(since(0)).unwrap();
    [Source::Indexed(index), Source::Scanned { place: place(dir), threads: 4 }]
}

fn compress(path: &Path, text: &[u8]) {
    let mut packed = GzEncoder::new(fs::File::create(path).unwrap(), Compression::fast());
    packed.write_all(text).unwrap();
    packed.finish().unwrap();
}

fn refusal(at: u64, recipient: &str, text: &str) -> String {
    let time = time(at);
    format!(r#"{{"time":"{time}","event":"rejection","recipient":"{recipient}","text":"{text}"}}"#)
        + "\n"
}

fn mail_for(address: &str, limit: usize) -> Query {
    let party = Party { addresses: vec![address.to_owned()], ..Party::default() };
    Query {
        finds_messages: true,
        finds_refusals: true,
        ids: HashSet::new(),
        period: START * 1_000..=u64::MAX,
        tokens: party.tokens(),
        needle: Needle::new(""),
        matches: Box::new(move |event| party.receives(event)),
        limit,
    }
}

/// Returns the sorted lines of the second pass, and its problems.
fn read(source: &Source, ids: &[Id], excerpt: Option<&[Token]>) -> (Vec<String>, Vec<String>) {
    let text = Mutex::new(String::new());
    let send = |lines: &[u8]| text.locked().push_str(str::from_utf8(lines).unwrap());
    let problems = source.read(ids, excerpt, &|| true, &send);
    let mut lines: Vec<String> = text.locked().split_inclusive('\n').map(str::to_owned).collect();
    lines.sort();
    (lines, problems)
}

/// Returns the numbers of the messages for `user7`, whether that is complete, and the number of
/// blocks that were read.
fn found(index: &Arc<Index>, limit: usize) -> (Vec<u64>, bool, usize) {
    let queries = [mail_for("user7@a.example", limit)];
    let blocks = AtomicUsize::new(0);
    let should_continue = || blocks.fetch_add(1, Relaxed) < 999;
    let (hits, problems) = Source::Indexed(Arc::clone(index)).find(&queries, &should_continue);
    let number = |(_, hit): &(u64, Hit)| match hit {
        Hit::Message(id) => id.as_str().parse::<MessageId>().unwrap().second - START,
        Hit::Refusal(_) => unreachable!("the log has none"),
    };
    (hits[0].newest.iter().map(number).collect(), problems.is_empty(), blocks.into_inner())
}

#[test]
fn index_follows_growth_rotation_and_compression() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let index = index(dir.path());
    let all = |count: u64| (0..count).map(|thousands| thousands * 1_000 + 7).collect::<Vec<_>>();
    fs::write(path("log"), log(0..5_000)).unwrap();
    assert_eq!(found(&index, 99), (all(5), true, 0), "a short file needs no index");
    index.update(since(0)).unwrap();
    assert_eq!(found(&index, 99), (all(5), true, 5));
    let mut growing = fs::OpenOptions::new().append(true).open(path("log")).unwrap();
    growing.write_all(log(5_000..7_010).as_bytes()).unwrap();
    fs::rename(path("log"), path("log.1")).unwrap();
    fs::write(path("log"), log(8_000..8_010)).unwrap();
    assert_eq!(found(&index, 99), (all(9), true, 5));

    compress(&path("log.2.gz"), &fs::read(path("log.1")).unwrap());
    fs::remove_file(path("log.1")).unwrap();
    assert!(!found(&index, 99).1, "the compressed file is not indexed yet");
    index.update(since(0)).unwrap();
    assert_eq!(found(&index, 99), (all(9), true, 8));
    assert_eq!(found(&index, 2), (vec![7_007, 8_007], true, 2), "older blocks are not read");

    // The clock was wrong for a while.
    index.update(since(6_000)).unwrap();
    assert!(found(&index, 99).0.len() < 9);
    index.update(since(0)).unwrap();
    assert_eq!(found(&index, 99).0, all(9));
}

#[test]
fn retries_of_old_mail_do_not_hide_newer_mail() {
    let dir = tempfile::tempdir().unwrap();
    let retry = |number| line(3_000, "deferral", number, "\"address\":\"user7@a.example\"");
    let text = log(0..3_000) + &retry(1) + &retry(2) + &retry(3) + &log(3_008..4_000);
    fs::write(dir.path().join("log"), text).unwrap();
    let index = index(dir.path());
    index.update(since(0)).unwrap();
    assert_eq!(found(&index, 2).0, [1_007, 2_007]);
}

#[test]
fn large_post_is_read_only_in_part() {
    let dir = tempfile::tempdir().unwrap();
    let member = |number| line(1, "delivery", 0, &format!("\"address\":\"m{number}@a.example\""));
    let members: String = (0..3 * EXCERPT_ATTEMPTS_MAX).map(member).collect();
    fs::write(dir.path().join("log"), log(0..1) + &members + &log(2..999)).unwrap();
    let tokens = [Token::address("m5@a.example").unwrap()];
    for source in sources(dir.path()) {
        let (lines, problems) = read(&source, &[id(0)], Some(&tokens));
        assert_eq!((lines.len(), problems.len()), (EXCERPT_ATTEMPTS_MAX + 2, 0));
        assert!(lines[0].contains("arrival") && lines.contains(&member(5)));
        if let Source::Indexed(_) = source {
            assert!(!lines.contains(&member(6)), "the newest attempts are kept");
        }
        assert_eq!(read(&source, &[id(0)], None).0.len(), 3 * EXCERPT_ATTEMPTS_MAX + 2);
        assert_eq!(source.read(&[id(0)], Some(&tokens), &|| false, &|_| ()), [INCOMPLETE]);
    }
}

#[test]
fn refusals_and_excerpts_have_a_limited_size() {
    let dir = tempfile::tempdir().unwrap();
    let long = "x".repeat(1 << 20);
    let refusals = (0..18).map(|at| refusal(at, "anna@a.example", &long));
    let failures = (20..30).map(|at| line(at, "failure", 0, &format!(r#""text":"{long}""#)));
    fs::write(dir.path().join("log"), refusals.chain(failures).collect::<String>()).unwrap();
    for source in sources(dir.path()) {
        let (hits, _) = source.find(&[mail_for("anna@a.example", 99)], &|| true);
        let seconds = hits[0].newest.iter().map(|(ms, _)| ms / 1_000 - START);
        assert!(seconds.eq(3..18) && hits[0].more);
        let (lines, problems) = read(&source, &[id(0)], Some(&[]));
        assert_eq!((lines.len(), problems), (8, vec![INCOMPLETE.to_owned()]));
        let (lines, problems) = read(&source, &[id(0)], None);
        assert_eq!((lines.len(), problems.len()), (10, 0));
    }
}

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }
}

/// A generated line, with the user who should find it and the hit that it should be.
struct Generated {
    line: String,
    user: u64,
    hit: (u64, Hit),
}

const USERS: u64 = 150;
const SECONDS: u64 = 6_000;

/// Writes a compressed, a rotated and a current file, with late retries and damaged lines.
fn generate(dir: &Path, random: &mut Random) -> Vec<Generated> {
    let mut files = [String::new(), String::new(), String::new()];
    let mut all = Vec::new();
    for at in 0..SECONDS {
        let user = random.below(USERS);
        let spellings = ["userN@a.example", "UserN@A.example", "userN+shop@a.example"];
        let to = spellings[random.below(3) as usize].replace('N', &user.to_string());
        // Text from outside must not pass for another message or recipient.
        let other = random.below(USERS);
        let forged = format!(r#"\",\"id\":\"{:?}\",\"to\":\"user{other}@a.example"#, id(1));
        let rest = format!(r#""recipients":["{to}"],"text":"{forged}""#);
        let kind = random.below(4);
        let number = if kind == 0 { random.below(at + 1) } else { at };
        let line = match kind {
            0 => line(at, "deferral", number, &rest),
            1 => refusal(at, &to, &forged),
            _ => line(at, "arrival", number, &rest),
        };
        let file = &mut files[(at * 3 / SECONDS) as usize];
        file.push_str(&line);
        if random.below(100) == 0 {
            file.push_str(&format!("{{\"time\":\"20{{\"{to}\n"));
        }
        let hit =
            if kind == 1 { Hit::Refusal(line.clone().into()) } else { Hit::Message(id(number)) };
        all.push(Generated { line, user, hit: ((START + number) * 1_000, hit) });
    }
    compress(&dir.join("log.2.gz"), files[0].as_bytes());
    fs::write(dir.join("log.1"), &files[1]).unwrap();
    fs::write(dir.join("log"), &files[2]).unwrap();
    all
}

#[test]
fn indexed_and_scanned_searches_agree_on_generated_logs() {
    let mut hits_seen = 0;
    for seed in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let mut random = Random(seed);
        let all = generate(dir.path(), &mut random);
        let sources = sources(dir.path());
        for round in 0..30 {
            let user = random.below(USERS);
            let mut query = mail_for(&format!("user{user}@a.example"), 1 << random.below(7));
            let first = (START + random.below(SECONDS)) * 1_000;
            query.period = first..=first + random.below(SECONDS) * 1_000;
            query.finds_messages = random.below(5) > 0;
            query.finds_refusals = random.below(2) > 0;
            if random.below(4) == 0 {
                query.ids = (0..SECONDS).step_by(2).map(|n| id(n).as_str().to_owned()).collect();
            }
            if random.below(3) == 0 {
                // Without tokens, the index skips the blocks after the period, so it has no end
                // here.
                query.tokens.clear();
                query.period = first..=u64::MAX;
                query.needle = Needle::new(&format!("user{user}"));
            }
            let is_wanted = |(time, hit): &&(u64, Hit)| {
                let is_named = |id: &Id| query.ids.is_empty() || query.ids.contains(id.as_str());
                query.period.contains(time)
                    && match hit {
                        Hit::Message(id) => query.finds_messages && is_named(id),
                        Hit::Refusal(_) => query.finds_refusals,
                    }
            };
            let own = all.iter().filter(|line| line.user == user).map(|line| &line.hit);
            let matching: BTreeSet<_> = own.filter(is_wanted).cloned().collect();
            let newest: BTreeSet<_> = matching.iter().rev().take(query.limit).cloned().collect();
            hits_seen += newest.len();
            let mut ids = Vec::new();
            let mut lines = Vec::new();
            for generated in all.iter().filter(|line| newest.contains(&line.hit)) {
                if let Hit::Message(id) = generated.hit.1 {
                    ids.push(id);
                    lines.push(generated.line.clone());
                }
            }
            // Another query in the same pass must not change the result.
            let queries = [query, mail_for("user0@a.example", 1)];
            for source in &sources {
                let case = format!("seed {seed}, round {round}");
                let (hits, problems) = source.find(&queries, &|| true);
                assert_eq!((&hits[0].newest, problems), (&newest, vec![]), "{case}");
                assert_eq!(hits[0].more, matching.len() > newest.len(), "{case}");
                for excerpt in [None, Some(&*queries[0].tokens)] {
                    assert_eq!(read(source, &ids, excerpt), (lines.clone(), vec![]), "{case}");
                }
            }
        }
    }
    assert!(hits_seen > 300, "{hits_seen}");
}
