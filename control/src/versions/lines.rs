//! Applies edits to the text of a table. Lines are compared literally, whatever their format.

use std::collections::{BTreeSet, HashMap};

use ppsw_proto::control as pb;

/// Returns the text after some edits. Other lines, including comments, stay where they are.
#[must_use]
pub fn apply_edits(text: &str, edits: &[&pb::TableEdit]) -> String {
    // A deleted line becomes `None`, so that the others keep their places.
    let mut lines: Vec<Option<&str>> = text.lines().map(Some).collect();

    // Index the places of those lines that some edit replaces.
    let replaced =
        edits.iter().flat_map(|edit| &edit.lines).filter_map(|line| line.before.as_deref());
    let mut places: HashMap<&str, BTreeSet<usize>> =
        replaced.map(|line| (line, BTreeSet::new())).collect();
    for (place, line) in lines.iter().flatten().enumerate() {
        if let Some(places) = places.get_mut(line) {
            places.insert(place);
        }
    }

    for edit in edits {
        // All places are found first, because an edit may move a line to the place of another.
        let mut found = Vec::with_capacity(edit.lines.len());
        for line in &edit.lines {
            let candidates = line.before.as_deref().and_then(|before| places.get_mut(before));
            found.push(candidates.and_then(BTreeSet::pop_first));
        }

        for (line, place) in edit.lines.iter().zip(found) {
            // A line that replaces nothing is appended.
            let place = place.unwrap_or_else(|| {
                lines.push(None);
                lines.len() - 1
            });
            lines[place] = line.after.as_deref();
            if let Some(places) = lines[place].and_then(|after| places.get_mut(after)) {
                places.insert(place);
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
