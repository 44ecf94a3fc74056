//! Keeps the counters of rate limits over a restart or a crash.
//!
//! The state cache is saved too seldom for that. So the counters that have changed are appended to
//! a file every second, and the file is replaced when most of its records are outdated. It is never
//! synced, because it must not compete with mail for the disk.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _};
use ppsw_base::{Clock, MutexExt as _, UnixMs, units::millis};
use ppsw_policy::rate::{Balance, CounterId, Rate, Rates, Saved};
use ppsw_sys::files;
use tokio::{sync::oneshot, time::sleep};

use super::worker::Worker;

/// The interval between saves, which bounds what a crash can lose.
const SAVE_PERIOD: Duration = Duration::from_secs(1);

/// Pause after a failure, which is logged each time.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

const HEADER: &[u8] = b"ppswitch rates 1\n";

/// The size of a saved counter: its id, the rate's count (`u32`) and period (`u64`), the time of
/// its [`Balance`] (`u64`), and the four `f64` fields of that balance.
const RECORD_BYTES: usize = size_of::<CounterId>() + 4 + 8 + 8 + 4 * 8;

/// A file may grow to twice its first size, plus this.
const SLACK_BYTES: usize = 1 << 20;

/// A full table of counters takes 14 MB, and its file at most twice as much.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The copy on disk of a node's counters.
#[derive(Clone)]
pub struct RateFile {
    worker: Worker,
    writer: Arc<Mutex<Writer>>,
}

struct Writer {
    path: PathBuf,
    rates: Arc<Rates>,
    clock: Arc<dyn Clock>,
    /// How many bytes may still be appended, or `None` if the file must be replaced first.
    appendable_bytes: Option<usize>,
}

impl RateFile {
    /// Restores the counters. Call this before anything is counted.
    pub fn open(path: PathBuf, rates: Arc<Rates>, clock: Arc<dyn Clock>) -> Self {
        let writer = Writer { path, rates, clock, appendable_bytes: None };
        if let Err(error) = writer.restore() {
            let path = writer.path.display();
            tracing::warn!(%path, %error, "cannot read the counters of rates, so they begin anew");
        }
        Self { worker: Worker::new("rates"), writer: Arc::new(Mutex::new(writer)) }
    }

    /// Saves the counters periodically. Never returns.
    pub async fn upkeep(self) {
        loop {
            sleep(SAVE_PERIOD).await;
            if !self.save().await {
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Saves the counters that have changed, and returns whether that has worked.
    pub async fn save(&self) -> bool {
        let writer = Arc::clone(&self.writer);
        let (result_sender, result_receiver) = oneshot::channel();
        self.worker.spawn(move || drop(result_sender.send(writer.locked().save())));

        let result = result_receiver
            .await
            .unwrap_or_else(|_| Err(io::Error::other("its thread is not running")));
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot save the counters of rates");
        }
        result.is_ok()
    }
}

impl Writer {
    fn restore(&self) -> io::Result<()> {
        if !files::exists(&self.path) {
            return Ok(());
        }
        let content = files::read(&self.path, FILE_BYTES_MAX)?;
        let records = content.strip_prefix(HEADER);
        let records = records.ok_or_else(|| io::Error::other("its format is not known"))?;
        let now = self.clock.now();
        // A crash may have cut the last record.
        let (complete_records, _) = records.as_chunks::<RECORD_BYTES>();
        self.rates.restore(complete_records.iter().filter_map(|record| decode(record, now)));
        Ok(())
    }

    /// Appends the changed counters (`Rates::save(true)`) if there is room for them. Otherwise,
    /// replaces the file with all counters (`Rates::save(false)`).
    fn save(&mut self) -> io::Result<()> {
        // A failure leaves `appendable_bytes` empty, so that the next save replaces the file:
        // changes may be missing from it, or a record may be cut.
        if let Some(appendable_bytes) = self.appendable_bytes.take() {
            let changes = self.encode(&self.rates.save(true));
            if let Some(bytes_left) = appendable_bytes.checked_sub(changes.len()) {
                if !changes.is_empty() {
                    files::append(&self.path, &changes)?;
                }
                self.appendable_bytes = Some(bytes_left);
                return Ok(());
            }
        }

        let all_records = self.encode(&self.rates.save(false));
        files::replace(&self.path, &[HEADER, &all_records].concat())?;
        self.appendable_bytes = Some(all_records.len() + SLACK_BYTES);
        Ok(())
    }

    fn encode(&self, counters: &[Saved]) -> Vec<u8> {
        let now = self.clock.now();
        let mut bytes = Vec::with_capacity(counters.len() * RECORD_BYTES);
        for Saved { rate, id, balance } in counters {
            let age_ms = millis(balance.age);
            bytes.put_slice(id);
            bytes.put_u32(rate.times.get());
            bytes.put_u64(rate.time.as_secs());
            bytes.put_u64(now.0.saturating_sub(age_ms));
            bytes.put_f64(balance.used);
            bytes.put_f64(balance.recent);
            bytes.put_f64(balance.tokens);
            bytes.put_f64(balance.extra_room);
        }
        bytes
    }
}

/// Decodes [`RECORD_BYTES`] bytes. After a power failure, they may be zeros.
fn decode(mut record: &[u8], now: UnixMs) -> Option<Saved> {
    let mut id = CounterId::default();
    record.copy_to_slice(&mut id);
    let rate = Rate::new(record.get_u32(), Duration::from_secs(record.get_u64()))?;
    let balance = Balance {
        age: now.since(UnixMs(record.get_u64())),
        used: record.get_f64(),
        recent: record.get_f64(),
        tokens: record.get_f64(),
        extra_room: record.get_f64(),
    };
    Some(Saved { rate, id, balance })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use ppsw_base::SystemClock;

    use super::*;

    fn start(path: &Path) -> (Arc<Rates>, RateFile) {
        let rates = Arc::<Rates>::default();
        let file = RateFile::open(path.to_owned(), Arc::clone(&rates), Arc::new(SystemClock));
        (rates, file)
    }

    async fn passed(rates: &Rates, key: &str, events: usize) -> usize {
        let rate = Rate::new(10, Duration::from_secs(86_400)).unwrap();
        let mut passed = 0;
        for _ in 0..events {
            passed += usize::from(!rates.is_over(rate, key).await);
        }
        passed
    }

    #[tokio::test]
    async fn counters_outlast_restarts_and_a_damaged_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("learned/rates");
        for _ in 0..2 {
            let (rates, file) = start(&path);
            for _ in 0..2 {
                assert_eq!(passed(&rates, "a", 2).await, 2);
                assert!(file.save().await);
            }
            let damage = [[0; RECORD_BYTES], [0xff; RECORD_BYTES]].concat();
            files::append(&path, &[&damage[..], b"cut"].concat()).unwrap();
        }
        assert_eq!(passed(&start(&path).0, "a", 10).await, 2);
        files::write(&path, b"something else").unwrap();
        assert_eq!(passed(&start(&path).0, "a", 10).await, 10);
    }

    #[tokio::test]
    async fn file_is_replaced_before_it_grows_too_large() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rates");
        let (rates, file) = start(&path);
        for _ in 0..10 {
            for key in 0..4_000 {
                passed(&rates, &key.to_string(), 1).await;
            }
            assert!(file.save().await);
        }
        let bytes = files::read(&path, FILE_BYTES_MAX).unwrap().len();
        assert!(bytes < 2 * SLACK_BYTES, "{bytes}");
        assert_eq!(passed(&start(&path).0, "7", 1).await, 0);
    }
}
