//! The patterns with `*` of rewriting rules.

/// A pattern in lower case. `*` matches any text, which the replacement can use.
#[derive(Debug)]
pub(super) struct Wild {
    parts: Box<[Box<str>]>,
}

impl Wild {
    pub(super) fn new(text: &str) -> Self {
        let text = text.to_ascii_lowercase();
        Self { parts: text.split('*').map(Into::into).collect() }
    }

    pub(super) fn stars(&self) -> usize {
        self.parts.len() - 1
    }

    /// Whether `text` matches. Each star matches as little as possible. Appends the texts that the
    /// stars have matched.
    pub(super) fn matches<'t>(&self, text: &'t str, mut found: Option<&mut Vec<&'t str>>) -> bool {
        let [first, middle @ .., last] = &*self.parts else {
            return matches!(&*self.parts, [only] if text.eq_ignore_ascii_case(only));
        };
        let Some(rest) = without_start(text, first) else { return false };
        let end = rest.len().checked_sub(last.len()).and_then(|at| rest.split_at_checked(at));
        let Some((mut rest, _)) = end.filter(|(_, end)| end.eq_ignore_ascii_case(last)) else {
            return false;
        };
        for part in middle {
            let starts = rest.char_indices().map(|(at, _)| at).chain([rest.len()]);
            let mut starts = starts.filter_map(|at| Some((at, without_start(&rest[at..], part)?)));
            let Some((at, after)) = starts.next() else { return false };
            if let Some(found) = &mut found {
                found.push(&rest[..at]);
            }
            rest = after;
        }
        if let Some(found) = found {
            found.push(rest);
        }
        true
    }
}

fn without_start<'t>(text: &'t str, start: &str) -> Option<&'t str> {
    let (own, rest) = text.split_at_checked(start.len())?;
    own.eq_ignore_ascii_case(start).then_some(rest)
}
