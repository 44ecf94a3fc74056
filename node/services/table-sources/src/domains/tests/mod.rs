mod rounds;

use std::{collections::BTreeMap, sync::Arc};

use ppsw_policy::{Configuration, example};

/// Loads the Cambridge example for a cluster with three nodes.
pub(super) fn loaded() -> Arc<Configuration> {
    loaded_with(&[])
}

/// Loads the same configuration with other tables, given by path and content.
pub(super) fn loaded_with(tables: &[(&str, &str)]) -> Arc<Configuration> {
    let accounts: Vec<_> =
        (1..=9).map(|n| (format!("spqr{n}"), format!("$6$rounds=5000$x${n}"))).collect();
    let (sink, lmtp) = ("127.10.0.1:2525".parse(), "127.10.0.1:2424".parse());
    let files = example::content(sink.unwrap(), lmtp.unwrap(), 3, &accounts, &[]).unwrap();
    let files = files.into_iter().map(|(name, text)| (name.to_owned(), text.into_bytes()));
    let mut files: BTreeMap<_, _> = files.collect();
    let other = |(name, text): &(&str, &str)| ((*name).to_owned(), text.as_bytes().to_vec());
    files.extend(tables.iter().map(other));
    Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"))
}
