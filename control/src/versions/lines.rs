//! Applies edits to the text of a table. Lines are compared literally, whatever their format.
//!
//! An edit lists pairs of lines. The first line that equals `before` is replaced with `after`, or
//! deleted if there is no `after`.

use std::collections::{BTreeSet, HashMap};

use ppsw_proto::control as pb;

/// Returns the text after some edits. Other lines, including comments, stay where they are.
#[must_use]
pub fn apply_edits(text: &str, edits: &[&pb::TableEdit]) -> String {
    // A deleted line becomes `None`, so that the others keep their positions.
    let mut lines: Vec<Option<&str>> = text.lines().map(Some).collect();

    // Index the positions of those lines that some edit replaces.
    let replaced =
        edits.iter().flat_map(|edit| &edit.lines).filter_map(|line| line.before.as_deref());
    let mut positions_by_text: HashMap<&str, BTreeSet<usize>> =
        replaced.map(|line| (line, BTreeSet::new())).collect();
    for (position, line) in lines.iter().flatten().enumerate() {
        if let Some(positions) = positions_by_text.get_mut(line) {
            positions.insert(position);
        }
    }

    for edit in edits {
        // All positions are found first, because an edit may move a line to where another one was.
        let mut targets = Vec::with_capacity(edit.lines.len());
        for line in &edit.lines {
            let candidates =
                line.before.as_deref().and_then(|before| positions_by_text.get_mut(before));
            targets.push(candidates.and_then(BTreeSet::pop_first));
        }

        for (line, position) in edit.lines.iter().zip(targets) {
            // A line that replaces nothing is appended.
            let position = position.unwrap_or_else(|| {
                lines.push(None);
                lines.len() - 1
            });
            lines[position] = line.after.as_deref();
            // The new line is indexed too, because a later edit may replace it.
            if let Some(positions) =
                lines[position].and_then(|after| positions_by_text.get_mut(after))
            {
                positions.insert(position);
            }
        }
    }
    lines.into_iter().flatten().flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn edit(lines: &[(Option<&str>, Option<&str>)]) -> pb::TableEdit {
        let line = |(before, after): &(Option<&str>, Option<&str>)| pb::LineEdit {
            before: before.map(str::to_owned),
            after: after.map(str::to_owned),
        };
        pb::TableEdit { lines: lines.iter().map(line).collect(), ..pb::TableEdit::default() }
    }

    #[test]
    fn lines_are_replaced_in_place() {
        let first = edit(&[(Some("a"), Some("b")), (Some("b"), Some("a")), (None, Some("d"))]);
        let second = edit(&[(Some("d"), Some("e")), (Some("c"), None)]);
        assert_eq!(apply_edits("# ours\r\na\r\nb\r\nc", &[&first, &second]), "# ours\nb\na\ne\n");
    }

    proptest! {
        /// Otherwise, folding the journal would change a table.
        #[test]
        fn edits_can_be_applied_in_parts(
            text in "([a-c]\n){0,6}",
            lines in prop::collection::vec(prop::array::uniform2(prop::option::of("[a-c]")), 0..8),
            split in 0_usize..8,
        ) {
            let one = |[before, after]: &[Option<String>; 2]| edit(&[(before.as_deref(), after.as_deref())]);
            let edits: Vec<_> = lines.iter().map(one).collect();
            let edits: Vec<_> = edits.iter().collect();
            let (early, late) = edits.split_at(split.min(edits.len()));
            prop_assert_eq!(apply_edits(&apply_edits(&text, early), late), apply_edits(&text, &edits));
        }
    }
}
