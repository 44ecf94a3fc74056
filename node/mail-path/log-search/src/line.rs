//! Writes lines of the message history without copies and allocations, because each replica writes
//! one for each change of a message.

use ppsw_base::ascii;

use crate::event::Kind;

/// A line that is being written: the JSON form of an [`Event`](crate::Event). Each method adds one
/// of its members, unless the value is empty or 0. The line ends when this is dropped.
#[derive(Debug)]
pub struct Line<'a>(&'a mut Vec<u8>);

impl<'a> Line<'a> {
    /// Begins a line with the members that every event has. `entry` is a partition, and an index in
    /// its log.
    pub fn begin(
        lines: &'a mut Vec<u8>,
        time: &str,
        kind: Kind,
        id: &str,
        entry: (u32, u64),
    ) -> Self {
        lines.extend_from_slice(b"{\"time\":");
        write_string(lines, time);
        lines.extend_from_slice(b",\"event\":");
        write_json(lines, kind);
        let mut line = Self(lines);
        let (partition, log_index) = entry;
        // The id comes early, where `Id::find_in_line` finds it.
        line.text("id", id).number("partition", partition.into()).number("index", log_index);
        line
    }

    pub fn text(&mut self, name: &str, text: &str) -> &mut Self {
        if text.is_empty() { self } else { self.even_empty(name, text) }
    }

    /// Adds a text that says something even if it is empty, such as the sender of a bounce.
    pub fn even_empty(&mut self, name: &str, text: &str) -> &mut Self {
        self.write_name(name);
        write_string(self.0, text);
        self
    }

    pub fn number(&mut self, name: &str, number: u64) -> &mut Self {
        if number > 0 {
            self.write_name(name);
            write_json(self.0, number);
        }
        self
    }

    pub fn texts<'b>(&mut self, name: &str, texts: impl Iterator<Item = &'b str>) -> &mut Self {
        self.list(name, texts, write_string)
    }

    pub fn numbers(&mut self, name: &str, numbers: impl IntoIterator<Item = u32>) -> &mut Self {
        self.list(name, numbers.into_iter(), write_json)
    }

    /// Adds an array whose items `write` encodes, or nothing if there are no items.
    fn list<T>(
        &mut self,
        name: &str,
        items: impl Iterator<Item = T>,
        write: fn(&mut Vec<u8>, T),
    ) -> &mut Self {
        // The byte that precedes the next item. It also tells whether the array has been opened.
        let mut separator = b'[';
        for item in items {
            if separator == b'[' {
                self.write_name(name);
            }
            self.0.push(separator);
            write(self.0, item);
            separator = b',';
        }
        if separator == b',' {
            self.0.push(b']');
        }
        self
    }

    fn write_name(&mut self, name: &str) {
        self.0.extend_from_slice(b",\"");
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }
}

impl Drop for Line<'_> {
    fn drop(&mut self) {
        self.0.extend_from_slice(b"}\n");
    }
}

/// Writes a JSON string, with a fast path for text that needs no escaping.
fn write_string(out: &mut Vec<u8>, text: &str) {
    if !ascii::is_quotable(text) {
        return write_json(out, text);
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn write_json(out: &mut Vec<u8>, value: impl serde::Serialize) {
    // Texts and numbers can always be serialised, and writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(out, &value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Event;

    #[test]
    fn lines_are_events() {
        let mut lines = Vec::new();
        let (time, id) = ("2026-12-23T12:00:00.000Z", "1vN3kq-000001-02");
        Line::begin(&mut lines, time, Kind::Arrival, id, (3, 7))
            .even_empty("sender", "")
            .texts("recipients", ["a@example.org", "\"b\\\n\u{2028}\"@example.org"].into_iter())
            .text("client", "")
            .number("count", 0);
        Line::begin(&mut lines, time, Kind::Finish, id, (0, 0)).numbers("numbers", [1, 2]);
        let events: Vec<Event> = lines
            .split_inclusive(|byte| *byte == b'\n')
            .map(|line| serde_json::from_slice(line).unwrap())
            .collect();
        let event = |kind| Event { time: time.into(), kind, id: id.into(), ..Event::default() };
        let arrival = Event {
            partition: 3,
            index: 7,
            sender: Some(String::new()),
            recipients: vec!["a@example.org".into(), "\"b\\\n\u{2028}\"@example.org".into()],
            ..event(Kind::Arrival)
        };
        assert_eq!(events, [arrival, Event { numbers: vec![1, 2], ..event(Kind::Finish) }]);
    }
}
