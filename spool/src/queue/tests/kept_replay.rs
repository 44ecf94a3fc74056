//! An index that is written while entries are applied, and then restored, must behave like the
//! original.

use proptest::prelude::*;

use super::replay::{Full, LONG_WINDOW, WINDOW, apply, step};
use crate::queue::index::{Index, LoadedMessages};

/// The pieces that were written.
#[derive(Default)]
struct Written {
    pieces: Vec<Vec<u8>>,
}

impl Written {
    fn read(&self, index: &Index, window: u64) -> Index {
        let mut kept = LoadedMessages::default();
        for piece in &self.pieces {
            kept.enter(piece).unwrap();
        }
        let mut rest = index.rest().unwrap();
        index.keys().write_into(&mut rest, None);
        let mut read = Index::read(kept, rest).unwrap();
        read.set_history(window);
        read
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    #[ignore = "slow"]
    fn restored_index_equals_the_original(
        window in prop_oneof![Just(WINDOW), Just(LONG_WINDOW)],
        steps in prop::collection::vec(step(), 1..60),
        // For each round: the entry at which it begins, and the number of entries before it ends.
        rounds in prop::collection::vec((0..60_usize, 0..10_usize), 1..4),
    ) {
        let mut full = Full::new(window);
        steps.into_iter().for_each(|step| full.step(step));
        let entries = full.log.len();
        let mut index = Index::with_history(window);
        index.track();
        let mut written = Written::default();
        let (mut begun, mut all) = (None, false);
        for at in 0..entries {
            apply(&mut index, at as u64, full.log[at].as_ref());
            prop_assert_eq!(index.checkpoint(at as u64), full.starts[at]);
            if let Some(round) = rounds.iter().find(|(begin, _)| *begin == at) {
                begun.get_or_insert(at + round.1);
                if !all {
                    index.mark_all_saved();
                }
            }
            let Some(end) = begun else { continue };
            // This takes all messages at once, between two entries.
            if !all {
                let mut after = None;
                while let Some((piece, last)) = index.piece(after) {
                    written.pieces.push(piece);
                    after = Some(last);
                }
                all = true;
            }
            if at < end || index.position().is_none() {
                continue;
            }
            while index.changed() > 0 {
                written.pieces.push(index.changed_piece());
            }
            begun = None;
            let mut read = written.read(&index, window);
            prop_assert_eq!(read.view(), index.view());
            prop_assert_eq!(read.position(), index.position());
            for later in at + 1..entries {
                apply(&mut read, later as u64, full.log[later].as_ref());
                prop_assert_eq!(&read.view(), &full.views[later], "written at {}", at);
                prop_assert_eq!(read.checkpoint(later as u64), full.starts[later]);
            }
        }
    }
}

#[test]
fn invalid_pieces_and_counts_are_refused() {
    let mut full = Full::new(WINDOW);
    full.step(super::replay::Step::AcceptInline(1));
    let (piece, _) = full.index.piece(None).unwrap();
    let rest = full.index.rest().unwrap();
    let enter = |bytes: &[u8]| LoadedMessages::default().enter(bytes);
    assert!(enter(&piece).is_ok());
    for len in 1..piece.len() {
        assert!(enter(&piece[..len]).is_err(), "{len}");
    }
    assert!(Index::read(LoadedMessages::default(), rest.clone()).is_err(), "a message is missing");
    let mut kept = LoadedMessages::default();
    kept.enter(&piece).unwrap();
    let mut newer = rest;
    newer.version += 1;
    let why = Index::read(kept, newer).unwrap_err();
    assert!(why.to_string().contains("format 2"), "{why}");
}
