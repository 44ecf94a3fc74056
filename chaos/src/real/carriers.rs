//! Finds the queue ids of the messages that sinks have taken.
//!
//! Two copies of a post are equal byte by byte, so a sink cannot tell a second copy from a repeated
//! delivery. But the nodes log the sink's reply, which names the post, beside the id of the copy. A
//! crash loses the last 10 ms of a log: that can hide a second copy, but never feigns one.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, BufRead as _, BufReader, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::{
    HarnessError,
    sink::{self, Shared},
};
use crate::{checker::Item, traffic::recipient};

/// How far each log has been read.
#[derive(Debug, Default)]
pub(super) struct Carriers(HashMap<PathBuf, u64>);

/// A line of `events.jsonl` about an attempt.
#[derive(Deserialize)]
struct Attempt {
    id: String,
    address: String,
    text: String,
}

impl Carriers {
    /// Adds the new deliveries in these logs to the histories. Returns their number.
    pub(super) fn read(&mut self, logs: &[PathBuf], shared: &Shared) -> Result<u64, HarnessError> {
        let read = |path: &PathBuf| {
            let failed = |error| HarnessError::File { path: path.clone(), error };
            self.read_one(path, shared).map_err(failed)
        };
        logs.iter().map(read).sum()
    }

    fn read_one(&mut self, path: &Path, shared: &Shared) -> io::Result<u64> {
        let offset = self.0.entry(path.to_owned()).or_default();
        let mut file = BufReader::new(File::open(path)?);
        file.seek(SeekFrom::Start(*offset))?;
        let (mut line, mut found) = (Vec::new(), 0);
        // A line without its end is still being written.
        while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            *offset += line.len() as u64;
            if let Some((round, item, id)) = delivery(&line) {
                shared.with(round, |history| history.carried(item, id));
                found += 1;
            }
            line.clear();
        }
        Ok(found)
    }
}

/// Round, item and queue id, if the line is about the delivery of an item.
fn delivery(line: &[u8]) -> Option<(u64, Item, String)> {
    let Attempt { id, address, text } = serde_json::from_slice(line).ok()?;
    let (round, message) = sink::round_and_number(text.strip_prefix(sink::TAKEN)?)?;
    let item = Item { message, recipient: recipient(&address)? };
    // Round 0 is the reply to bounces, and to mail without an id.
    (round > 0).then_some((round, item, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deliveries_of_items_are_read() {
        let read = |address: &str, text: &str| {
            let line = serde_json::json!({ "id": "1-2-3", "address": address, "text": text });
            delivery(line.to_string().as_bytes())
        };
        let (member, item) = ("r100.news@d1.example", Item { message: 17, recipient: 100 });
        assert_eq!(read(member, "250 2.0.0 taken 2-17"), Some((2, item, "1-2-3".to_owned())));
        assert_eq!(read(member, "451 4.2.0 not now"), None);
        assert_eq!(read("sender@d1.example", "250 2.0.0 taken 2-17"), None);
    }
}
