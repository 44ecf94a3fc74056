//! A file in memory: the content that reads see, the content of the medium, and the writes in
//! between.

use rand::{RngExt as _, rngs::StdRng};

/// A disk writes sectors in any order. A sector itself may still be torn.
const SECTOR: usize = 512;

#[derive(Clone, Default)]
pub(super) struct File {
    /// Content that reads see.
    pub(super) cached: Vec<u8>,
    /// Content that survives a power cut.
    pub(super) durable: Vec<u8>,
    /// The offset and the bytes of each write that was not synced, oldest first.
    pub(super) pending: Vec<(usize, Vec<u8>)>,
}

/// The part of the pending writes that reaches the medium in a power cut or a failed sync.
enum Survival {
    Everything,
    Nothing,
    PrefixOfEachWrite,
    RandomSectors,
}

impl File {
    /// A file whose whole content is durable.
    pub(super) fn synced(content: Vec<u8>) -> Self {
        Self { cached: content.clone(), durable: content, pending: Vec::new() }
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        write_extending(&mut self.cached, offset, bytes);
        self.pending.push((offset, bytes.to_vec()));
    }

    /// Truncates the file. The medium may keep the old length until the next sync.
    pub(super) fn shorten(&mut self, len: usize, rng: &mut StdRng) {
        self.cached.truncate(len);
        // Cut the pending writes at the new end, and drop those that become empty.
        self.pending.retain_mut(|(offset, bytes)| {
            bytes.truncate(len.saturating_sub(*offset));
            !bytes.is_empty()
        });
        if rng.random() {
            self.durable.truncate(len);
        }
    }

    /// Writes pending data to the medium. Data whose earlier sync failed is not pending any more,
    /// so it stays in the cache only.
    pub(super) fn sync(&mut self) {
        self.durable.resize(self.cached.len(), 0);
        for (offset, bytes) in std::mem::take(&mut self.pending) {
            write_extending(&mut self.durable, offset, &bytes);
        }
    }

    /// Lets an arbitrary part of the pending writes reach the medium.
    pub(super) fn persist_some(&mut self, rng: &mut StdRng) {
        let survival = match rng.random_range(0..4) {
            0 => Survival::Everything,
            1 => Survival::Nothing,
            2 => Survival::PrefixOfEachWrite,
            _ => Survival::RandomSectors,
        };
        for (offset, bytes) in std::mem::take(&mut self.pending) {
            let prefix_len = rng.random_range(0..=bytes.len());
            let mut from = 0;
            while from < bytes.len() {
                // Sectors are aligned to the file, not to the write.
                let next_sector = ((offset + from) / SECTOR + 1) * SECTOR;
                let to = (next_sector - offset).min(bytes.len());
                let keep = match survival {
                    Survival::Everything => true,
                    Survival::Nothing => false,
                    Survival::PrefixOfEachWrite => to <= prefix_len,
                    Survival::RandomSectors => rng.random(),
                };
                let torn = rng.random_ratio(1, 16);
                let persisted_end = if torn { rng.random_range(from..=to) } else { to };
                if keep {
                    write_extending(&mut self.durable, offset + from, &bytes[from..persisted_end]);
                }
                from = to;
            }
        }
    }

    /// Simulates a power cut, which loses the cache.
    pub(super) fn power_cut(&mut self, rng: &mut StdRng) {
        self.persist_some(rng);
        if rng.random() {
            // The size that an allocation set may be durable before the data.
            let len = self.durable.len().max(self.cached.len());
            self.durable.resize(len, 0);
        }
        self.cached.clone_from(&self.durable);
    }
}

fn write_extending(to: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if to.len() < offset + bytes.len() {
        to.resize(offset + bytes.len(), 0);
    }
    to[offset..offset + bytes.len()].copy_from_slice(bytes);
}
