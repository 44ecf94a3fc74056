//! Entry points for the fuzzer (`chaos/fuzz`).

use ppsw_policy::tables::line::Kind;

use crate::{
    document::Document,
    form::Form,
    upload::{Content, Upload},
};

/// Reads an uploaded file as addresses and as people, and applies it to a table.
pub fn upload(file: &[u8]) {
    // Only a panic matters here, so the parsed form is discarded.
    let _ = Form::parse(file);
    for (kind, content) in
        [(Kind::Aliases, Content::Aliases("d.example")), (Kind::List, Content::People)]
    {
        let mut table = Document::parse(kind, "");
        let Ok(uploaded) = Upload::read(file, content, &table) else { continue };
        uploaded.add_to(&mut table);
        let saved = Document::parse(kind, &table.to_text());
        assert_eq!(
            saved.entries().len(),
            uploaded.entries.entries().len(),
            "saving changes the entries"
        );
    }
}
