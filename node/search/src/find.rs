//! Searches files in two passes, without an index: the first finds the ids of messages, the second
//! collects everything about them.

use std::{
    collections::{BTreeSet, HashSet},
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

use crate::{
    event::{Event, Id},
    files::{self, Lines, Place, Since},
    needle::Needle,
};

/// Threads that read files. More would help little, because most searches read two files.
const THREADS_MAX: usize = 4;

/// Lines are passed on when they have this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// Size of the lines that one search keeps. It holds the largest limit, unless most lines have hundreds of recipients.
const NEWEST_BYTES_MAX: usize = 16 << 20;

/// The messages to find.
pub struct Query {
    pub since: Since,
    pub ids: RangeInclusive<Id>,
    /// If it is not empty, only these.
    pub only: HashSet<Id>,
    pub tests: Vec<Test>,
    /// How many messages each test may find: the newest.
    pub limit: usize,
}

/// A condition for one event of a message.
pub struct Test {
    /// Every line with such an event has this text.
    pub needle: Needle,
    pub matches: Box<dyn Fn(&Event) -> bool + Send + Sync>,
}

/// Result of the first pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The messages that each test has found.
    pub ids: Vec<BTreeSet<Id>>,
    /// Older messages were left out.
    pub more: bool,
    /// Files that could not be read.
    pub problems: Vec<String>,
}

impl Found {
    fn add(&mut self, test: usize, id: Id, limit: usize) {
        let Some(ids) = self.ids.get_mut(test) else { return };
        ids.insert(id);
        if ids.len() > limit {
            ids.pop_first();
            self.more = true;
        }
    }
}

/// Finds the messages that match a query. `goes_on` is called regularly and may end the search.
#[must_use]
pub fn find(places: &[Place], query: &Query, goes_on: &(dyn Fn() -> bool + Sync)) -> Found {
    let (files, problems) = open(places, &query.since);
    let ids = vec![BTreeSet::new(); query.tests.len()];
    let found = Mutex::new(Found { ids, more: false, problems });
    in_parallel(files, &|file| {
        let path = file.path.clone();
        let read = file.read(|block| {
            for (number, test) in query.tests.iter().enumerate() {
                for id in test.needle.lines(block).filter_map(|line| query.test(test, line)) {
                    lock(&found).add(number, id, query.limit);
                }
            }
            goes_on()
        });
        if let Err(error) = read {
            lock(&found)
                .problems
                .push(format!("{} was not read to its end: {error}", path.display()));
        }
    });
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Result of a search for events that belong to no message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Newest {
    /// Lines without their ends, each with its time, the oldest first.
    pub lines: BTreeSet<(String, Vec<u8>)>,
    bytes: usize,
    /// Older lines were left out.
    pub more: bool,
    /// Files that could not be read.
    pub problems: Vec<String>,
}

/// Finds the newest `limit` lines that pass a test. `goes_on` is called regularly and may end the search.
#[must_use]
pub fn newest(
    places: &[Place],
    since: &Since,
    test: &Test,
    limit: usize,
    goes_on: &(dyn Fn() -> bool + Sync),
) -> Newest {
    let (files, problems) = open(places, since);
    let found = Mutex::new(Newest { problems, ..Newest::default() });
    in_parallel(files, &|file| {
        let path = file.path.clone();
        let read = file.read(|block| {
            // Lines about messages have an id, and need not be parsed.
            for line in test.needle.lines(block).filter(|line| Id::of_line(line).is_none()) {
                if let Some(event) = serde_json::from_slice(line).ok().filter(&test.matches) {
                    lock(&found).add(event.time, line, limit);
                }
            }
            goes_on()
        });
        if let Err(error) = read {
            let problem = format!("{} was not read to its end: {error}", path.display());
            lock(&found).problems.push(problem);
        }
    });
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Newest {
    fn add(&mut self, time: String, line: &[u8], limit: usize) {
        if self.lines.insert((time, line.to_vec())) {
            self.bytes += line.len();
        }
        while (self.lines.len() > limit || self.bytes > NEWEST_BYTES_MAX)
            && let Some((_, oldest)) = self.lines.pop_first()
        {
            self.bytes -= oldest.len();
            self.more = true;
        }
    }
}

/// Passes on all lines about these messages, many at a time, until `each` returns false. Sometimes
/// there are none, so that it can end the search. Returns problems with files.
#[must_use]
pub fn read(
    places: &[Place],
    since: &Since,
    ids: &HashSet<Id>,
    each: &(dyn Fn(Vec<u8>) -> bool + Sync),
) -> Vec<String> {
    let (files, problems) = open(places, since);
    let problems = Mutex::new(problems);
    let every = Needle::new("");
    in_parallel(files, &|file| {
        let path = file.path.clone();
        let mut page = Vec::new();
        let read = file.read(|block| {
            for line in every.lines(block) {
                if Id::of_line(line).is_some_and(|id| ids.contains(&id)) {
                    page.extend_from_slice(line);
                    page.push(b'\n');
                }
                if page.len() >= PAGE_BYTES && !each(std::mem::take(&mut page)) {
                    return false;
                }
            }
            each(Vec::new())
        });
        each(page);
        if let Err(error) = read {
            lock(&problems).push(format!("{} was not read to its end: {error}", path.display()));
        }
    });
    problems.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Query {
    /// Returns the id in a line if the line matches a test.
    fn test(&self, test: &Test, line: &[u8]) -> Option<Id> {
        let id = Id::of_line(line).filter(|id| self.ids.contains(id))?;
        if !self.only.is_empty() && !self.only.contains(&id) {
            return None;
        }
        let event = serde_json::from_slice(line).ok()?;
        (test.matches)(&event).then_some(id)
    }
}

fn open(places: &[Place], since: &Since) -> (Vec<Lines>, Vec<String>) {
    let (files, problems): (Vec<_>, Vec<_>) =
        places.iter().map(|place| files::open(place, since)).unzip();
    (files.into_iter().flatten().collect(), problems.into_iter().flatten().collect())
}

/// Does the work for all files, on this thread and a few others with the same priority.
fn in_parallel(files: Vec<Lines>, work: &(dyn Fn(Lines) + Sync)) {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.min(THREADS_MAX).min(files.len());
    let files = Mutex::new(files.into_iter());
    let work_on = || {
        loop {
            let Some(file) = lock(&files).next() else { return };
            work(file);
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // Without another thread, this one reads all.
            let _ = thread::Builder::new().name("search".to_owned()).spawn_scoped(scope, work_on);
        }
        work_on();
    });
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests write and time files")]
mod tests {
    use std::{fs, time::Instant};

    use super::*;

    fn id(number: u64) -> Id {
        Id::new(&format!("1vN3kq-{number:06}-01")).unwrap()
    }

    fn query(since: Since, tests: Vec<Test>, limit: usize) -> Query {
        let ids = id(0)..=id(999_999);
        Query { since, ids, only: HashSet::new(), tests, limit }
    }

    /// Finds messages with a recipient, or with an address that it led to.
    fn addressed(address: &'static str) -> Test {
        let is = move |found: &String| found.eq_ignore_ascii_case(address);
        Test {
            needle: Needle::of_pattern(address),
            matches: Box::new(move |event| event.recipients.iter().any(is) || is(&event.address)),
        }
    }

    fn line(number: u64, event: &str, rest: &str) -> String {
        let (time, id) = ("2026-11-23T20:00:00.000Z", id(number));
        format!(
            "{{\"time\":\"{time}\",\"node\":1,\"event\":\"{event}\",\"id\":\"{id:?}\"{rest}}}\n"
        )
    }

    fn arrival(number: u64, sender: &str, recipient: &str) -> String {
        let sender = serde_json::to_string(sender).unwrap();
        line(number, "arrival", &format!(",\"sender\":{sender},\"recipients\":[\"{recipient}\"]"))
    }

    #[test]
    fn messages_are_found_and_read() {
        let dir = tempfile::tempdir().unwrap();
        let forged = "\"\",\"id\":\"1vN3kq-000009-01\",\"recipients\":[\"anna@x\"],\"x\":\"";
        let old = [arrival(1, "", "Anna@X"), arrival(2, "", "bo@x"), arrival(3, forged, "bo@x")];
        let new = [
            line(1, "completion", ""),
            line(2, "delivery", ",\"address\":\"anna@x\""),
            arrival(4, "", "anna@x"),
            "{\"event\":\"rejection\",\"recipient\":\"anna@x\"}\n".to_owned(),
            "{ anna@x\n".to_owned(),
        ];
        fs::write(dir.path().join("log.1"), old.concat()).unwrap();
        fs::write(dir.path().join("log"), new.concat()).unwrap();
        let places = [Place { dir: dir.path().to_owned(), prefix: "log" }];
        let since = || Since::new(0, |_| String::new());
        let find = |query: &Query| find(&places, query, &|| true);
        let all = find(&query(since(), vec![addressed("anna@x")], 10));
        assert_eq!((all.ids, all.more), (vec![BTreeSet::from([id(1), id(2), id(4)])], false));
        let newest = find(&query(since(), vec![addressed("anna@x")], 2));
        assert_eq!((newest.ids, newest.more), (vec![BTreeSet::from([id(2), id(4)])], true));
        let only = HashSet::from([id(1)]);
        let one = Query { only: only.clone(), ..query(since(), vec![addressed("anna@x")], 9) };
        assert_eq!(find(&one).ids, [BTreeSet::from([id(1)])]);
        let lines = Mutex::new(Vec::new());
        let problems = read(&places, &since(), &only, &|page| {
            lock(&lines).extend(page);
            true
        });
        assert!(problems.is_empty());
        let text = String::from_utf8(lock(&lines).clone()).unwrap();
        let found: BTreeSet<&str> = text.split_inclusive('\n').collect();
        assert_eq!(found, BTreeSet::from([old[0].as_str(), new[0].as_str()]));
    }

    /// `cargo test --release -p ppsw-search -- --ignored --nocapture`
    #[test]
    #[ignore = "a measurement"]
    fn a_day_with_400_000_messages() {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = 0;
        for node in 1..=3 {
            let mut text = String::new();
            for number in 0..133_333_u64 {
                let id = id(number);
                let time =
                    format!("2026-11-23T{:02}:{:02}:00.000Z", number / 5556, number / 93 % 60);
                let start = format!("{{\"time\":\"{time}\",\"node\":{node},\"event\":");
                let (from, to) = (number % 9_973, number % 20_011);
                text += &format!(
                    "{start}\"arrival\",\"id\":\"{id:?}\",\"sender\":\"user{from}@example.org\",\"recipients\":[\"person{to}@example.com\"],\"size\":24117,\"client\":\"192.0.2.{}:40112\",\"client_name\":\"mail{from}.example.org\",\"helo\":\"mail{from}.example.org\",\"server\":\"198.51.100.1:25\",\"personality\":\"mx\",\"protocol\":\"ESMTPS\",\"tls\":\"TLS1.3:TLS13_AES_256_GCM_SHA384\",\"message_id\":\"<20261123{number}.{from}@mail.example.org>\",\"receive_seconds\":0.0123}}\n\
                     {start}\"delivery\",\"id\":\"{id:?}\",\"address\":\"person{to}@example.com\",\"sender\":\"user{from}@example.org\",\"return_path\":\"user{from}@example.org\",\"router\":\"dnslookup\",\"transport\":\"remote_smtp\",\"host\":\"mx{}.example.com\",\"host_address\":\"203.0.113.9:25\",\"tls\":\"TLS1.3:TLS13_AES_256_GCM_SHA384\",\"text\":\"250 2.0.0 Ok: queued as 4Zx{number}\",\"further\":false,\"size\":24117,\"queue_seconds\":0.31,\"delivery_seconds\":0.25}}\n\
                     {start}\"completion\",\"id\":\"{id:?}\",\"queue_seconds\":0.31}}\n",
                    from % 250,
                    to % 3,
                );
            }
            bytes += text.len();
            fs::create_dir(dir.path().join(node.to_string())).unwrap();
            fs::write(dir.path().join(format!("{node}/log")), text).unwrap();
        }
        println!("{} MB in 3 logs", bytes >> 20);
        let since = Since::new(0, |_| String::new());
        for address in ["person77@example.com", "*"] {
            let begun = Instant::now();
            let (mut messages, mut found_bytes) = (0, 0);
            for node in 1..=3 {
                let places = [Place { dir: dir.path().join(node.to_string()), prefix: "log" }];
                let test = match address {
                    "*" => Test { needle: Needle::new(""), matches: Box::new(|_| true) },
                    address => addressed(address),
                };
                let found = find(&places, &query(since.clone(), vec![test], 1_000), &|| true);
                let ids: HashSet<Id> = found.ids.into_iter().flatten().collect();
                messages += ids.len();
                let lines = Mutex::new(0);
                let _ = read(&places, &since, &ids, &|page| {
                    *lock(&lines) += page.len();
                    true
                });
                found_bytes += *lock(&lines);
            }
            println!("{address}: {messages} messages, {found_bytes} bytes, {:?}", begun.elapsed());
        }
        let begun = Instant::now();
        let mut line = Vec::new();
        for number in 0..1_000_000_u64 {
            line.clear();
            let id = id(number % 1000);
            let (time, entry) = ("2026-11-23T20:00:00.000Z", (1, number));
            crate::Line::begin(&mut line, time, crate::Kind::Arrival, id.as_str(), entry)
                .even_empty("sender", "user@example.org")
                .texts("recipients", ["person@example.com"].into_iter())
                .text("client", "192.0.2.1:40112")
                .text("client_name", "mail.example.org")
                .text("message_id", "<20261123.12345.1@mail.example.org>");
        }
        println!("a line of the history: {} bytes, {:?}", line.len(), begun.elapsed() / 1_000_000);
    }
}
