//! Fast search for lines with a text.

use memchr::{memchr, memchr2, memrchr};

/// Bytes of log lines, roughly from frequent to rare. All others are rarer.
const BYTES_BY_FREQUENCY: &[u8] = b"\"e,:0t1n2iaro3sd4l5m-.6c7p89hu@g_ yb";

fn rarity(byte: u8) -> usize {
    BYTES_BY_FREQUENCY
        .iter()
        .position(|frequent| *frequent == byte)
        .unwrap_or(BYTES_BY_FREQUENCY.len())
}

/// A text to search for, in upper and lower case.
#[derive(Clone, Debug)]
pub struct Needle {
    /// In lower case.
    text: Vec<u8>,
    /// Position of the rarest byte, which is searched for first.
    rarest_index: usize,
}

impl Needle {
    /// Prepares the search for a text. An empty text matches every line.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let text = text.to_ascii_lowercase().into_bytes();
        let rarest_index = (0..text.len()).max_by_key(|at| rarity(text[*at])).unwrap_or(0);
        Self { text, rarest_index }
    }

    /// Returns the longest literal part of a pattern with `*` that JSON does not escape. Every
    /// matching address contains it. An international domain is left out, as it has two spellings.
    #[must_use]
    pub fn of_pattern(pattern: &str) -> Self {
        let (local, domain) = pattern.rsplit_once('@').unwrap_or((pattern, ""));
        let international = !domain.is_ascii() || domain.to_ascii_lowercase().contains("xn--");
        let searchable = if international { local } else { pattern };
        let parts =
            searchable.split(|c: char| !c.is_ascii_graphic() || matches!(c, '*' | '"' | '\\'));
        Self::new(parts.max_by_key(|part| part.len()).unwrap_or_default())
    }

    /// Returns the length in bytes. The longer a text is, the fewer lines have it by chance.
    #[must_use]
    pub fn len(&self) -> usize {
        self.text.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Iterates over the lines of a block that have the text.
    pub(crate) fn lines<'a>(&'a self, block: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let mut next_line_start = 0;
        std::iter::from_fn(move || {
            let rest = block.get(next_line_start..).filter(|rest| !rest.is_empty())?;
            let at = next_line_start + self.find(rest)?;
            let start = memrchr(b'\n', &block[..at]).map_or(0, |end| end + 1);
            let end = memchr(b'\n', &block[at..]).map_or(block.len(), |end| at + end);
            next_line_start = end + 1;
            Some(&block[start..end])
        })
    }

    /// Returns the offset of the first match. The whole text is compared only where its rarest byte
    /// occurs.
    fn find(&self, block: &[u8]) -> Option<usize> {
        let Some(byte) = self.text.get(self.rarest_index) else { return Some(0) };
        let mut search_start = self.rarest_index;
        loop {
            let at = search_start
                + memchr2(*byte, byte.to_ascii_uppercase(), block.get(search_start..)?)?;
            let start = at - self.rarest_index;
            let found = block.get(start..start + self.text.len())?;
            if found.eq_ignore_ascii_case(&self.text) {
                return Some(start);
            }
            search_start = at + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(needle: &Needle, block: &str) -> Vec<String> {
        let text = |line: &[u8]| String::from_utf8(line.to_vec()).unwrap();
        needle.lines(block.as_bytes()).map(text).collect()
    }

    #[test]
    fn lines_are_found_in_any_case() {
        let block =
            "one Anna@Example.ORG and anna@example.org\n\nanna@example.net\nx anna@example.org";
        let needle = Needle::new("anna@EXAMPLE.org");
        let expected =
            ["one Anna@Example.ORG and anna@example.org", "x anna@example.org"].map(str::to_owned);
        assert_eq!(lines(&needle, block), expected);
        assert!(lines(&needle, "anna@example.or").is_empty());
        assert_eq!(lines(&Needle::new(""), "a\nb\n"), ["a", "b"]);
        assert_eq!(lines(&Needle::new("b"), "a\nb\n"), ["b"]);
    }

    #[test]
    fn patterns_have_a_certain_part() {
        for (pattern, certain) in [
            ("anna@example.org", "anna@example.org"),
            ("*@example.org", "@example.org"),
            ("an*na@*.example.org", ".example.org"),
            ("anna@bücher.example", "anna"),
            ("anna@XN--bcher-kva.example", "anna"),
            ("\"a b\\c\"@x", "@x"),
            ("seán", "se"),
            ("*", ""),
        ] {
            assert_eq!(Needle::of_pattern(pattern).text, certain.as_bytes(), "{pattern}");
        }
    }
}
