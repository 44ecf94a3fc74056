//! A post to a mailing list, from the first look at it to the copy for the members.
#![no_main]

use std::sync::{Arc, LazyLock};

use ppsw_fuzz::{MESSAGE, generate, without_recursion};
use ppsw_list_rules::{Author, List, Received, Settings, compose, judge};
use ppsw_mail::{
    message::{
        HeaderScan, MimeScan,
        change::{Addition, BodyEditor, Purpose, Survey},
        header_and_body,
    },
    smtp::{ContentReader, LineEnds},
};
use ppsw_policy::Configuration;

const LIST: List<'static> = List { name: "tea", domain: "l.example" };

static CONFIGURATION: LazyLock<Arc<Configuration>> = LazyLock::new(|| {
    let files = [
        ("policy.kdl", "qualify_domain \"l.example\""),
        ("lists/tea/members", "anna@x.example\n"),
        ("lists/tea/settings", "posting: members\nprefix: [tea]\nfooter: bye\n"),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    Configuration::from_files(&files.into()).expect("the tables are valid")
});

libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&CONFIGURATION); }, |data: &[u8]| {
    // Nodes store only messages whose lines end with CRLF, and whose header has ended.
    let (mut reader, mut text) = (ContentReader::chunks(LineEnds::Normalise), Vec::new());
    reader.read(&generate(data, MESSAGE), &mut text);
    reader.finish(&mut text);
    let end = HeaderScan::default().end(&text).map_or(0, |end| end.fields);
    let (header, body) = text.split_at(end);
    let content = [header, b"\r\n", body.strip_prefix(b"\r\n").unwrap_or(body)].concat();
    without_recursion(|| {
        let settings = Settings::of(CONFIGURATION.tables(), &LIST);
        let received = Received::read(&content);
        let _ = judge(&CONFIGURATION, &LIST, &settings, "a@x.example", &received);
        let cut = Received::read(&content[..end + 2 + (content.len() - end - 2) / 2]);
        assert!(cut.authors == received.authors, "the body changes the authors");
        let author = if data.len().is_multiple_of(2) { Author::Kept } else { Author::List };
        let copy = Received::read(&for_members(&content, &settings, author));
        assert!(copy.has_been_through(&LIST), "the copy could loop");
    });
});

fn for_members(content: &[u8], settings: &Settings, author: Author) -> Vec<u8> {
    let (header, body) = header_and_body(content);
    let header = compose(header, "a@x.example", &LIST, settings, author);
    // Transports add their texts in the same way as lists.
    let purpose = [Purpose::Footer, Purpose::Banner, Purpose::Disclaimer][content.len() % 3];
    let addition = Addition { purpose, plain: "Grüße", html: None };
    with_addition(&header, body, addition).unwrap_or_else(|| [&header[..], b"\r\n", body].concat())
}

fn with_addition(header: &[u8], body: &[u8], addition: Addition<'_>) -> Option<Vec<u8>> {
    let mut scan = MimeScan::new(header);
    scan.add(body);
    let mut survey = Survey::new(&scan.finish(), addition).ok()?;
    survey.add(body);
    let changed = survey.finish(header, "=_new").ok()?;
    let mut editor = BodyEditor::new(Arc::new(changed.body));
    Some([changed.header, b"\r\n".to_vec(), editor.add(body), editor.finish()].concat())
}
