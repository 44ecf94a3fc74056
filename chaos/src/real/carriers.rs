//! Finds the queue ids of the messages that sinks have taken.
//!
//! Two copies of a post are equal byte by byte, so a sink cannot tell a second copy from a repeated
//! delivery. But the nodes log the sink's reply, which names the post, beside the id of the copy. A
//! crash loses the last 10 ms of a log, which can hide a second copy but never invents one.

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

/// Reads the nodes' mail logs, and remembers the offset that it has reached in each.
#[derive(Debug, Default)]
pub(super) struct Carriers(HashMap<PathBuf, u64>);

/// A line of `events.jsonl` about a delivery attempt.
#[derive(Deserialize)]
struct LoggedDelivery {
    id: String,
    address: String,
    text: String,
}

impl Carriers {
    /// Adds the new deliveries in these logs to the histories. Returns their number.
    pub(super) fn read(&mut self, logs: &[PathBuf], shared: &Shared) -> Result<u64, HarnessError> {
        let mut deliveries = 0;
        for path in logs {
            deliveries += self.read_one(path, shared).map_err(HarnessError::in_file(path))?;
        }
        Ok(deliveries)
    }

    fn read_one(&mut self, path: &Path, shared: &Shared) -> io::Result<u64> {
        let offset = self.0.entry(path.to_owned()).or_default();
        let mut file = BufReader::new(File::open(path)?);
        file.seek(SeekFrom::Start(*offset))?;

        let mut line = Vec::new();
        let mut deliveries = 0;
        // A line without its end is still being written.
        while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            *offset += line.len() as u64;
            if let Some((round, item, id)) = delivery(&line) {
                shared.with(round, |history| history.carried(item, id));
                deliveries += 1;
            }
            line.clear();
        }
        Ok(deliveries)
    }
}

/// Returns the round, the item and the queue id, if the line records the delivery of an item.
fn delivery(line: &[u8]) -> Option<(u64, Item, String)> {
    let LoggedDelivery { id, address, text } = serde_json::from_slice(line).ok()?;
    let (round, message) = sink::round_and_number(text.strip_prefix(sink::TAKEN)?)?;
    let item = Item { message, recipient: recipient(&address)? };
    // Round 0 is the reply to bounces, and to mail without an id.
    if round == 0 {
        return None;
    }
    Some((round, item, id))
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
