//! Tables, aliases and lists, as people save them.
#![no_main]

use std::collections::BTreeMap;

use ppsw_policy::{files::as_utf8, tables::Tables};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    // Nodes store tables in UTF-8.
    let Ok(data) = as_utf8(data.to_vec()) else { return };
    for path in
        ["tables/t", "users/t", "patterns/t", "domains/d.example/aliases", "lists/l/members"]
    {
        let files = BTreeMap::from([(path.to_owned(), data.clone())]);
        let Ok(tables) = Tables::from_files(&files) else { continue };
        let name = path.strip_prefix("tables/").unwrap_or(path);
        let _ = (tables.get(name, "a"), tables.get_partial(name, "a.example"), tables.lines(name));
    }
});
