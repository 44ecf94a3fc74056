//! The content of a message, which must not depend on the pieces in which it arrives.
#![no_main]

use ppsw_mail::{
    message::{
        Header, HeaderScan, LineFolder, MimeScan, claimed_server, field_texts, replace_addresses,
        scan_header,
    },
    smtp::{ContentReader, LineEnds},
};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((&chunk, message)) = data.split_first() else { return };
    let chunk = usize::from(chunk) + 1;
    for line_ends in [LineEnds::Refuse, LineEnds::Normalise] {
        let whole = read(message, message.len().max(1), line_ends);
        assert!(whole == read(message, chunk, line_ends), "the pieces change the content");
        header(&whole, chunk);
    }
});

fn read(message: &[u8], chunk: usize, line_ends: LineEnds) -> Vec<u8> {
    let (mut reader, mut content) = (ContentReader::data(line_ends), Vec::new());
    for mut chunk in message.chunks(chunk) {
        while !chunk.is_empty() && !reader.ended() {
            chunk = &chunk[reader.read(chunk, &mut content)..];
        }
    }
    reader.finish(&mut content);
    content
}

fn header(content: &[u8], chunk: usize) {
    let end = HeaderScan::default().end(content).map_or(content.len(), |end| end.fields);
    let (fields, body) = content.split_at(end);
    let _ = scan_header(fields);
    let subjects = field_texts(fields, "Subject");
    let _ = claimed_server(subjects.first().map_or(fields, String::as_bytes));
    let _ = replace_addresses(fields, |_, _| None);
    let mut header = Header::new(fields.to_vec());
    header.add("X-Spam: Yes\r\n");
    header.remove("Subject", |_| true);
    header.replace("From", 1, "");
    assert!(field_texts(header.as_bytes(), "Subject").is_empty(), "a removed field is there");

    let (mut whole, mut split) = (MimeScan::new(fields), MimeScan::new(fields));
    whole.add(body);
    body.chunks(chunk).for_each(|chunk| split.add(chunk));
    assert!(whole.finish() == split.finish(), "the pieces change the parts");
    let mut folder = LineFolder::default();
    let _ = folder.feed(body);
    let _ = folder.finish();
}
