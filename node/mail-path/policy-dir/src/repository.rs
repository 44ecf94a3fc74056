//! Recognises the files of a repository that are no part of a configuration, so that a policy
//! directory can be the root of one. None of these paths is valid for a table.

/// Beginnings of names that are ignored in every directory. Names of tables have no capital letters.
const STEMS_EVERYWHERE: [&str; 15] = [
    "README",
    "Readme",
    "LICENSE",
    "LICENCE",
    "COPYING",
    "NOTICE",
    "AUTHORS",
    "CHANGELOG",
    "CONTRIBUTING",
    "CODEOWNERS",
    "TODO",
    "Makefile",
    "Jenkinsfile",
    "Dockerfile",
    "Containerfile",
];

/// Names and extensions that are ignored next to `policy.kdl`. Other files are errors there, because
/// they are likely to be misplaced tables.
const NAMES_AT_TOP: [&str; 9] =
    ["ci", "doc", "docs", "scripts", "tests", "justfile", "makefile", "readme", "readme.txt"];
const EXTENSIONS_AT_TOP: [&str; 6] = ["adoc", "md", "rst", "sh", "yaml", "yml"];

/// Whether a file or directory is ignored. `is_at_top` is set if it is next to `policy.kdl`.
pub(super) fn is_ignored(name: &str, is_at_top: bool) -> bool {
    if STEMS_EVERYWHERE.iter().any(|stem| has_stem(name, stem)) {
        return true;
    }
    if !is_at_top {
        return false;
    }
    let name = name.to_ascii_lowercase();
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    NAMES_AT_TOP.contains(&name.as_str()) || EXTENSIONS_AT_TOP.contains(&extension)
}

/// Whether a name is `stem`, alone or followed by `.` or `-` and anything else.
fn has_stem(name: &str, stem: &str) -> bool {
    name.strip_prefix(stem).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '-']))
}

#[cfg(test)]
mod tests {
    use ppsw_sys::files::write;

    use crate::read_tree;

    #[test]
    fn files_of_a_repository_are_skipped_and_misplaced_tables_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let read =
            ["aliases", "aliases.txt", "domains/mail.md/aliases", "policy.kdl", "tables/docs"];
        let skipped =
            ["README.md", "LICENSE-MIT", "Makefile", "notes.md", "docs/a/b/c", "tables/README.md"];
        for path in read.iter().chain(&skipped) {
            write(&dir.path().join(path), b"").unwrap();
        }
        assert_eq!(Vec::from_iter(read_tree(dir.path()).unwrap().into_keys()), read);
    }
}
