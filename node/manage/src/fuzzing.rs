//! Entry points for the fuzzer (`chaos/fuzz`).

use ppsw_policy::tables::line::Kind;

use crate::{document::Document, form::Form, import, people};

/// Reads an uploaded file as addresses and as people, and applies it to a table.
pub fn upload(file: &[u8]) {
    let _ = Form::parse(file);
    let Ok(text) = ppsw_policy::files::text(file) else { return };
    let read =
        [(Kind::Aliases, import::read(&text, "d.example")), (Kind::List, people::read(&text))];
    for (kind, new) in read {
        let Ok(new) = new else { continue };
        let mut table = Document::parse(kind, "");
        import::apply(&mut table, new.clone(), false);
        let saved = Document::parse(kind, &table.to_text());
        assert_eq!(saved.entries().len(), new.entries().len(), "saving changes the entries");
    }
}
