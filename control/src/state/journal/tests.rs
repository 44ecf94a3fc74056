use bytes::Bytes;
use pb::command::Change;

use super::*;
use crate::state::encode_command;

const MEMBERS: &str = "lists/punting/members";

fn credit() -> Option<pb::Credit> {
    Some(pb::Credit { by: "anna".to_owned(), reason: "test".to_owned(), ..pb::Credit::default() })
}

fn id(number: u8) -> Bytes {
    vec![number; limits::COMMAND_ID_BYTES].into()
}

/// Returns a state with one pushed version.
fn state() -> State {
    let mut state = State::default();
    state.settings.feature_level = JOURNAL_LEVEL;
    let version = pb::NewVersion { manifest: BlobHash::of(b"m").to_bytes(), ..Default::default() };
    let version = Some(pb::activate::Version::Push(version));
    let push = pb::Activate { id: id(0), expected: 0, credit: credit(), version, ..<_>::default() };
    assert!(matches!(state.apply(&encode_command(Change::Activate(push))), Reply::Value(_)));
    state
}

fn adding(number: u8, key: &str, seen: u64) -> pb::EditTables {
    let table = pb::TableEdit {
        path: MEMBERS.to_owned(),
        keys: vec![key.to_owned()],
        lines: vec![pb::LineEdit { before: None, after: Some(key.to_owned()) }],
        ..pb::TableEdit::default()
    };
    let edit = pb::Edit { number: 0, id: id(number), credit: credit(), tables: vec![table] };
    pb::EditTables { edit: Some(edit), generation: 1, seen }
}

fn apply(state: &mut State, command: pb::EditTables) -> u64 {
    match state.apply(&encode_command(Change::EditTables(command))) {
        Reply::Value(value) => pb::Edited::decode(value).unwrap().number,
        other => panic!("{other:?}"),
    }
}

fn relist(before: Option<BlobHash>, after: &str, seen: u64) -> Option<pb::Relist> {
    let before = before.map(BlobHash::to_bytes).unwrap_or_default();
    Some(pb::Relist { before, after: BlobHash::of(after.as_bytes()).to_bytes(), seen })
}

#[test]
fn edits_conflict_only_about_the_same_entry() {
    let mut state = state();
    assert_eq!(apply(&mut state, adding(1, "a", 0)), 1);
    assert_eq!(apply(&mut state, adding(2, "b", 0)), 2);
    assert_eq!(apply(&mut state, adding(3, "a", 0)), 0, "it has not seen the first one");
    assert_eq!(apply(&mut state, adding(3, "a", 1)), 3);
    assert_eq!(apply(&mut state, adding(2, "b", 0)), 2, "a repeated command");
    assert_eq!(apply(&mut state, pb::EditTables { generation: 0, ..adding(4, "c", 3) }), 0);
    assert_eq!((state.journal.of(MEMBERS).count(), state.versions.generation), (3, 1));
    assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
}

#[test]
fn folding_keeps_later_edits() {
    let mut state = state();
    apply(&mut state, adding(1, "a", 0));
    apply(&mut state, adding(2, "b", 0));
    let fold = pb::FoldEdits { generation: 1, relist: relist(None, "one", 1) };
    let fold = encode_command(Change::FoldEdits(fold));
    assert_eq!(state.apply(&fold), Reply::Done);
    assert_eq!(state.journal.since(0).map(|edit| edit.number).collect::<Vec<_>>(), [2]);
    assert!(matches!(state.apply(&fold), Reply::Refused(_)), "made from another listing");
    assert_eq!(apply(&mut state, adding(3, "a", 0)), 0, "the conflict is no longer known");
    assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
}

#[test]
fn new_file_replaces_only_edits_that_it_has_seen() {
    let mut state = state();
    apply(&mut state, adding(1, "a", 0));
    let mut reset = |relist| {
        let paths = vec![pb::PathChange { path: MEMBERS.to_owned(), ..Default::default() }];
        let (id, credit) = (id(9), credit());
        let change =
            pb::ChangePaths { id, expected: 1, credit, source: 1, paths, relist, replaced: None };
        matches!(state.apply(&encode_command(Change::ChangePaths(change))), Reply::Value(_))
    };
    assert!(!reset(None) && !reset(relist(None, "one", 0)));
    assert!(reset(relist(None, "one", 1)));
    assert_eq!(state.journal.of(MEMBERS).count(), 0);
    assert_eq!(state.versions.listing, Some(BlobHash::of(b"one")));
}

#[test]
fn journal_is_bounded_and_needs_new_members() {
    let mut state = state();
    let long = |number: u8| adding(number, &format!("{number}{}", "x".repeat(20_000)), 0);
    assert!((1..=255).any(|number| apply(&mut state, long(number)) == 0));
    assert!(state.journal.bytes() <= limits::JOURNAL_BYTES_MAX);
    state.settings.feature_level = JOURNAL_LEVEL - 1;
    let edit = encode_command(Change::EditTables(adding(0, "a", 0)));
    assert!(matches!(state.apply(&edit), Reply::Refused(_)));
}
