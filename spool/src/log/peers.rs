//! The file in which a node remembers the ends of the other nodes' logs (see [`super::end`]).
//!
//! The file is not essential. Without it, an old copy of a log goes unnoticed only if all nodes
//! restart at the same time.

use std::{collections::BTreeMap, io, path::Path};

use ppsw_base::NodeId;

use super::LogEnd;
use crate::{env::Disk, limits::LOG_PEERS_BYTES_MAX};

const NAME: &str = "peers";

/// Name of the file until it is complete.
const TEMPORARY_NAME: &str = "peers.new";

/// First line of the file, with the version of its format.
const TITLE: &str = "ppswlog-peers 1";

/// Maps each node to the last known end of its log.
type Peers = BTreeMap<NodeId, LogEnd>;

/// Reads the file. Empty if it is missing or damaged.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Peers {
    read_text(disk, dir).and_then(|text| parse(&text)).unwrap_or_default()
}

fn read_text(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let file = disk.open(&dir.join(NAME)).ok()?;
    let len = usize::try_from(file.len().ok()?).ok()?;
    let mut bytes = vec![0; len.min(LOG_PEERS_BYTES_MAX)];
    file.read_at(0, &mut bytes).ok()?;
    String::from_utf8(bytes).ok()
}

/// Replaces the file.
pub(super) fn write(disk: &dyn Disk, dir: &Path, peers: &Peers) -> io::Result<()> {
    let temporary = dir.join(TEMPORARY_NAME);
    // It may be left from an interrupted write.
    let _ = disk.remove(&temporary);
    let file = disk.create(&temporary)?;
    file.write_at(0, &[encode(peers).as_bytes()])?;
    file.sync_data()?;
    disk.rename(&temporary, &dir.join(NAME))
}

/// Returns the text of the file: the title, a line for each node, and a checksum over all that.
fn encode(peers: &Peers) -> String {
    let lines = peers.iter().map(|(node, LogEnd { log, at })| format!("{node} {log:016x} {at}\n"));
    let text = format!("{TITLE}\n{}", lines.collect::<String>());
    let crc = crc32c::crc32c(text.as_bytes());
    format!("{text}{crc:08x}\n")
}

/// Returns `None` if the text is damaged, because a wrong number could make a healthy log look like
/// an old copy.
fn parse(text: &str) -> Option<Peers> {
    let (content, crc) = text.strip_suffix('\n')?.rsplit_once('\n')?;
    let content = format!("{content}\n");
    if u32::from_str_radix(crc, 16).ok()? != crc32c::crc32c(content.as_bytes()) {
        return None;
    }
    let mut lines = content.lines();
    if lines.next()? != TITLE {
        return None;
    }

    let mut peers = Peers::new();
    for line in lines {
        let mut words = line.split(' ');
        let node = words.next()?.parse().ok()?;
        let log = u64::from_str_radix(words.next()?, 16).ok()?;
        let end = words.next()?.parse().ok()?;
        peers.insert(node, LogEnd { log, at: end });
    }
    Some(peers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::sim::{Lies, SimDisk};

    #[test]
    fn file_is_replaced_and_ignored_if_damaged() {
        let (disk, dir) = (SimDisk::new(1, Lies::default()), Path::new("/log"));
        assert_eq!(read(&disk, dir), Peers::new());
        for at in [7, 8] {
            let peers = Peers::from([
                (1, LogEnd { log: 0xabc, at }),
                (12, LogEnd { log: u64::MAX, at: 5 }),
            ]);
            write(&disk, dir, &peers).unwrap();
            assert_eq!(read(&disk, dir), peers);
        }
        for byte in 0..disk.content(&dir.join(NAME)).len() {
            disk.flip(&dir.join(NAME), byte, 0);
            assert_eq!(read(&disk, dir), Peers::new(), "byte {byte}");
            disk.flip(&dir.join(NAME), byte, 0);
        }
    }
}
