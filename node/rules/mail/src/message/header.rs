//! A header that rules and filters change.

use std::ops::Range;

use super::reader::{RawField, fields};

/// The fields of a message, without the empty line after them. The fields from [`Self::add`] stand
/// above those that were received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    text: Vec<u8>,
    /// The length of the added fields at the start of `text`.
    added_bytes: usize,
}

impl Header {
    /// The fields that came with a message.
    #[must_use]
    pub const fn new(text: Vec<u8>) -> Self {
        Self { text, added_bytes: 0 }
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.text
    }

    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.text
    }

    /// Adds a complete field below those that were added before.
    pub fn add(&mut self, field: &(impl AsRef<[u8]> + ?Sized)) {
        self.splice(self.added_bytes..self.added_bytes, field.as_ref());
    }

    /// Inserts a complete field at the index `at`, or at the end if there are fewer fields.
    pub fn insert(&mut self, at: usize, field: &(impl AsRef<[u8]> + ?Sized)) {
        let start = fields(&self.text).nth(at).map_or(self.text.len(), |found| found.range.start);
        self.splice(start..start, field.as_ref());
    }

    /// Replaces the `number`th field with this name, counting from 1, by a complete field or by
    /// nothing. If there is no such field, the new one is appended.
    pub fn replace(&mut self, name: &str, number: usize, field: &(impl AsRef<[u8]> + ?Sized)) {
        let end = self.text.len();
        let range = self.range_of(name, number).unwrap_or(end..end);
        self.splice(range, field.as_ref());
    }

    fn range_of(&self, name: &str, number: usize) -> Option<Range<usize>> {
        let index = number.checked_sub(1)?;
        let field = fields(&self.text).filter(|field| field.value_of(name).is_some()).nth(index)?;
        Some(field.range)
    }

    /// Removes the fields with this name whose value is unwanted, but not those that were added.
    pub fn remove(&mut self, name: &str, mut is_unwanted: impl FnMut(&[u8]) -> bool) {
        self.edit(|field| {
            let value = field.value_of(name)?;
            if is_unwanted(value) { Some(Vec::new()) } else { None }
        });
    }

    /// Replaces each field for which `change` returns other bytes, but not those that were added.
    pub fn edit(&mut self, mut change: impl FnMut(&RawField<'_>) -> Option<Vec<u8>>) {
        let received = self.text.split_off(self.added_bytes);
        for field in fields(&received) {
            self.text.extend_from_slice(change(&field).as_deref().unwrap_or(field.bytes));
        }
    }

    /// Replaces a range of the text. If it lies within the added fields, adjusts their length.
    fn splice(&mut self, range: Range<usize>, field: &[u8]) {
        if range.start <= self.added_bytes && range.end <= self.added_bytes {
            self.added_bytes = self.added_bytes - range.len() + field.len();
        }
        self.text.splice(range, field.iter().copied());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_inserted_and_replaced_by_number() {
        let mut header = Header::new(b"A: 1\r\nB: 2\r\na: 3\r\n".to_vec());
        header.insert(0, "T: 0\r\n");
        header.insert(2, "M: 0\r\n");
        header.insert(99, "E: 0\r\n");
        assert_eq!(header.as_bytes(), b"T: 0\r\nA: 1\r\nM: 0\r\nB: 2\r\na: 3\r\nE: 0\r\n");
        header.replace("A", 2, "A: 4\r\n");
        header.replace("b", 1, "");
        for number in [0, 3] {
            header.replace("A", number, "");
        }
        assert_eq!(header.as_bytes(), b"T: 0\r\nA: 1\r\nM: 0\r\nA: 4\r\nE: 0\r\n");
        header.replace("New", 1, "New: 1\r\n");
        assert!(header.into_bytes().ends_with(b"E: 0\r\nNew: 1\r\n"));
    }

    #[test]
    fn only_unwanted_fields_that_came_are_removed() {
        let text = b"A: 1\r\nX-Spam: Yes\r\n\tor no\r\nB: 2\r\nx-spam : No\r\n";
        let mut header = Header::new(text.to_vec());
        header.add("Results: 1\r\n");
        header.add("X-Spam: Yes\r\n");
        header.replace("Results", 1, "Results: 2 3\r\n");
        header.remove("X-Spam", |value| value.starts_with(b"Yes"));
        let expected = "Results: 2 3\r\nX-Spam: Yes\r\nA: 1\r\nB: 2\r\nx-spam : No\r\n";
        assert_eq!(header.as_bytes(), expected.as_bytes());
        header.remove("X-Spam", |_| true);
        let expected = b"Results: 2 3\r\nX-Spam: Yes\r\nA: 1\r\nB: 2\r\n";
        assert_eq!(header.as_bytes(), expected);
    }
}
