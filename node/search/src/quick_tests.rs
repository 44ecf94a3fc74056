//! Tests of the index, with files that grow, are rotated and are compressed.
#![allow(clippy::disallowed_methods, reason = "tests write files")]

use std::{cell::Cell, fs, io::Write as _, path::Path};

use flate2::{Compression, write::GzEncoder};
use ppsw_mail::message::date::rfc3339;
use ppsw_spool::{env::UnixMs, queue::MessageId};

use super::*;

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
    Since::new((START + number) * 1_000, |ms| rfc3339(UnixMs(ms)))
}

fn index(dir: &Path) -> Index {
    Index::new(Place { dir: dir.to_owned(), prefix: "log" })
}

/// Returns the numbers of the messages for `user7`, whether that is complete, and the blocks that were read.
fn found(index: &Index, limit: usize) -> (Vec<u64>, bool, usize) {
    const USER: &str = "user7@a.example";
    let wanted = Wanted {
        since: since(0),
        period: (time(0), time(1 << 20)),
        tokens: Token::address(USER).into_iter().collect(),
        needle: Needle::new(""),
        matches: Box::new(|event| event.all_addresses().any(|address| address == USER)),
        limit,
    };
    let blocks = Cell::new(0);
    let hits = find(&Source::Indexed(index), &wanted, &|| blocks.replace(blocks.get() + 1) < 999);
    let number = |(_, hit): &(String, Hit)| match hit {
        Hit::Message(id) => id.as_str().parse::<MessageId>().unwrap().second - START,
        Hit::Refusal(_) => unreachable!("the log has none"),
    };
    (hits.newest.iter().map(number).collect(), hits.is_complete, blocks.get())
}

#[test]
fn index_follows_growth_rotation_and_compression() {
    let dir = tempfile::tempdir().unwrap();
    let (path, index) = (|name: &str| dir.path().join(name), index(dir.path()));
    let all = |count: u64| (0..count).map(|thousands| thousands * 1_000 + 7).collect::<Vec<_>>();
    fs::write(path("log"), log(0..5_000)).unwrap();
    assert_eq!(found(&index, 99), (all(5), true, 0), "a short file needs no index");
    index.update(&since(0)).unwrap();
    assert_eq!(found(&index, 99), (all(5), true, 5));
    let mut growing = fs::OpenOptions::new().append(true).open(path("log")).unwrap();
    growing.write_all(log(5_000..7_010).as_bytes()).unwrap();
    fs::rename(path("log"), path("log.1")).unwrap();
    fs::write(path("log"), log(8_000..8_010)).unwrap();
    assert_eq!(found(&index, 99), (all(9), true, 5));

    let mut packed =
        GzEncoder::new(fs::File::create(path("log.2.gz")).unwrap(), Compression::fast());
    packed.write_all(&fs::read(path("log.1")).unwrap()).unwrap();
    packed.finish().unwrap();
    fs::remove_file(path("log.1")).unwrap();
    assert!(!found(&index, 99).1, "the compressed file is not indexed yet");
    index.update(&since(0)).unwrap();
    assert_eq!(found(&index, 99), (all(9), true, 8));
    assert_eq!(found(&index, 2), (vec![7_007, 8_007], true, 2), "older blocks are not read");

    // The clock was wrong for a while.
    index.update(&since(6_000)).unwrap();
    assert!(found(&index, 99).0.len() < 9);
    index.update(&since(0)).unwrap();
    assert_eq!(found(&index, 99).0, all(9));
}

#[test]
fn retries_of_old_mail_do_not_hide_newer_mail() {
    let dir = tempfile::tempdir().unwrap();
    let retry = |number| line(3_000, "deferral", number, "\"address\":\"user7@a.example\"");
    let text = log(0..3_000) + &retry(1) + &retry(2) + &retry(3) + &log(3_008..4_000);
    fs::write(dir.path().join("log"), text).unwrap();
    let index = index(dir.path());
    index.update(&since(0)).unwrap();
    assert_eq!(found(&index, 2).0, [1_007, 2_007]);
}

#[test]
fn large_post_is_read_only_in_part() {
    let dir = tempfile::tempdir().unwrap();
    let member = |number| line(1, "delivery", 0, &format!("\"address\":\"m{number}@a.example\""));
    let members: String = (0..3 * ATTEMPTS_MAX).map(member).collect();
    fs::write(dir.path().join("log"), log(0..1) + &members + &log(2..999)).unwrap();
    let index = index(dir.path());
    index.update(&since(0)).unwrap();
    let tokens = [Token::address("m5@a.example").unwrap()];
    let (lines, is_complete) =
        read(&Source::Indexed(&index), &since(0), &[id(0)], &tokens, &|| true);
    let lines = String::from_utf8(lines).unwrap();
    assert!(
        is_complete
            && lines.contains("\"m5@")
            && lines.contains("arrival")
            && !lines.contains("\"m6@")
    );
    assert_eq!(lines.lines().count(), ATTEMPTS_MAX + 2);
    assert!(!read(&Source::Indexed(&index), &since(0), &[id(0)], &tokens, &|| false).1);
}
