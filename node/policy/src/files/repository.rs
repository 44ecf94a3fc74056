//! Recognises the files of a repository that are no part of a configuration, so that a policy
//! directory can be the root of one. None of these paths is valid for a table.

/// Beginnings of names that are ignored in every directory. Names of tables have no capital letters.
const EVERYWHERE: [&str; 15] = [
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

/// Whether a file or directory is ignored. `is_at_top`: it is next to `policy.kdl`.
pub(super) fn is_ignored(name: &str, is_at_top: bool) -> bool {
    let is_stem = |stem: &&str| {
        name.strip_prefix(stem).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '-']))
    };
    let name_at_top = name.to_ascii_lowercase();
    let extension = name_at_top.rsplit_once('.').map_or("", |(_, extension)| extension);
    EVERYWHERE.iter().any(is_stem)
        || is_at_top
            && (NAMES_AT_TOP.contains(&&*name_at_top) || EXTENSIONS_AT_TOP.contains(&extension))
}

#[cfg(test)]
mod tests {
    use super::super::{read_tree, write};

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
