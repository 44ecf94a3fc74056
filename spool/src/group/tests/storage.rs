//! Runs openraft's storage suite on our log, and tests what the suite does not cover.

use futures::{StreamExt, TryStreamExt};
use openraft::{
    RaftLogReader, StorageError,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine as _},
    testing::log::StoreBuilder,
};

use super::{
    super::{
        machine::Adapter,
        store::Store,
        types::{self, Entry, Proposal, TypeConfig},
    },
    *,
};
use crate::env::sim::{Lies, SimDisk};

struct Builder;

impl StoreBuilder<TypeConfig, Store, Adapter, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, Store, Adapter), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(open_log(dir.path()), 1);
        let adapter = Adapter::new(Arc::new(Tape::default()), store.clone()).unwrap();
        Ok((dir, store, adapter))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite() {
    openraft::testing::log::Suite::test_all(Builder).await.unwrap();
}

fn entry(index: u64, bytes: usize) -> Entry {
    let log_id = types::log_id(Position { term: 1, index });
    let payload = openraft::EntryPayload::Normal(Proposal::new(&vec![index as u8; bytes]));
    Entry { log_id, payload }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_log_is_read_in_pieces_without_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(open_log(dir.path()), 1);
    let bytes = limits::CHUNK_BYTES_MAX;
    store.blocking_append((0..40).map(|index| entry(index, bytes))).await.unwrap();
    store.purge(types::log_id(Position { term: 1, index: 2 })).await.unwrap();

    let capped = store.limited_get_log_entries(3, 40).await.unwrap();
    assert!(capped.len() * bytes <= limits::APPEND_BYTES_MAX + bytes, "{}", capped.len());

    let some: Vec<Entry> = store.entries_stream(5..=30).await.try_collect().await.unwrap();
    assert!(some.iter().map(|entry| entry.log_id.index).eq(5..=30));
    let none: Vec<_> = store.entries_stream(40..50).await.collect().await;
    assert!(none.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_collects_no_payloads() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(open_log(dir.path()), 1);
    let bytes = limits::CHUNK_BYTES_MAX;
    store.blocking_append((0..40).map(|index| entry(index, bytes))).await.unwrap();
    let mut collected: Vec<Entry> = store.entries_stream(..).await.try_collect().await.unwrap();
    assert!(collected.iter().all(|entry| types::encode_payload(&entry.payload).is_empty()));

    // A change of membership is a real entry between placeholders.
    collected[1] = entry(1, bytes);
    let tape = Arc::new(Tape::default());
    let mut adapter = Adapter::new(tape.clone(), store).unwrap();
    let entries = futures::stream::iter(collected).map(|entry| Ok((entry, None)));
    adapter.apply(entries).await.unwrap();
    assert!(tape.entries().into_iter().eq((0..40).map(|index| vec![index; bytes])));
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_of_truncated_entries_reads_the_remaining_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::new(open_log(dir.path()), 1);
    store.blocking_append((0..10).map(|index| entry(index, 10))).await.unwrap();
    store.purge(types::log_id(Position { term: 1, index: 2 })).await.unwrap();
    store.truncate_after(Some(types::log_id(Position { term: 1, index: 6 }))).await.unwrap();

    let left = store.limited_get_log_entries(4, 10).await.unwrap();
    assert_eq!(left, (4..7).map(|index| entry(index, 10)).collect::<Vec<_>>());
    assert_eq!(store.limited_get_log_entries(7, 10).await.unwrap(), []);
    assert_eq!(store.limited_get_log_entries(1, 5).await.unwrap(), [], "purged");
}

/// There is no other replica. A partition goes on without the entry, but the control group cannot.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_entry_is_never_replicated() {
    for group in [1, 0] {
        let dir = tempfile::tempdir().unwrap();
        let log = open_log(dir.path());
        let mut store = Store::new(log.clone(), group);
        // The last entries push the first ones out of the cache.
        store.blocking_append([entry(0, 10), entry(1, 5_000)]).await.unwrap();
        store.blocking_append((2..12).map(|index| entry(index, 200_000))).await.unwrap();
        assert!(!log.is_cached(group, 1..2, 1));
        damage::rot_in(dir.path(), &"\u{1}".repeat(5_000));
        let read = store.limited_get_log_entries(0, 12).await.unwrap();
        assert_eq!(read, [entry(0, 10)], "up to the damage");
        let next = store.limited_get_log_entries(1, 12).await;
        if group == 0 {
            next.unwrap_err();
            assert!(matches!(log.failure(), Some(crate::log::LogError::Damaged { .. })));
            continue;
        }
        let next = next.unwrap();
        assert_eq!((next.len(), &next[0].payload), (1, &openraft::EntryPayload::Blank));
        assert!(!log.has_ended());
    }
}

#[tokio::test]
async fn entries_refused_by_a_failed_log_are_an_error_not_a_gap() {
    let disk = SimDisk::new(1, Lies::default());
    let options = Options { dir: "/log".into(), segment_bytes: 4096, cache_bytes: 0 };
    let (log, driver) = Log::open_driven(Arc::new(disk.clone()), options).unwrap();
    tokio::spawn(driver.run(|| Duration::ZERO));
    let mut store = Store::new(log, 1);
    store.blocking_append((0..3).map(|index| entry(index, 10))).await.unwrap();
    disk.stop();
    store.blocking_append([entry(3, 10)]).await.unwrap_err();
    // openraft may apply such entries, because other nodes have committed them.
    store.blocking_append([entry(4, 10)]).await.unwrap_err();
    let applied: Result<Vec<Entry>, _> = store.entries_stream(4..5).await.try_collect().await;
    applied.unwrap_err();
}
