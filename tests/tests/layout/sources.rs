//! Rules that a search in the text of the released crates can check.

use std::{fs, path::Path};

use super::{ROOT, crates, is_test};

/// A folder, a module of the same crate that it must not use, and the reason.
const FORBIDDEN: [(&str, &str, &str); 7] = [
    ("/control/src/state/", "context::", "the state is pure, so that all replicas agree"),
    ("/control/src/context", "reconcile::", "the context starts nothing"),
    ("/control/src/context", "serve::", "the context starts nothing"),
    ("/control/src/reconcile/", "serve::", "a node tends its groups whoever calls it"),
    ("/node/rules/policy/src/acl/", "route::", "ACLs ask a verifier about addresses"),
    ("/node/rules/policy/src/acl/", "configuration::", "it is made of ACLs and routes"),
    ("/node/rules/policy/src/route/", "acl::", "routes do not depend on who sends"),
];

/// The code that may search for `@` without `AddrSpec`.
const OTHER_SEARCHES: [&str; 3] = [
    // It looks for anything like a domain in a `From` field that cannot be parsed.
    "/node/rules/mail/src/message/authors.rs",
    // It reads search patterns and raw lines of the log, because parsing each would be too slow.
    "/node/mail-path/log-search/",
    // It checks ppswitch, and therefore shares no code with it.
    "/node/programs/smtp-kit/",
];

/// Returns the lines of code outside tests, each with the path of its file.
fn lines() -> Vec<(String, String)> {
    let released = crates().into_iter().filter(|it| !is_test(it));
    let mut paths = Vec::from_iter(released.map(|it| format!("{}src", it.folder)));
    let mut lines = Vec::new();
    while let Some(path) = paths.pop() {
        let full = format!("{ROOT}{path}");
        if ["test", "golden", "/saved.rs"].iter().any(|it| path.contains(it)) {
            continue;
        } else if Path::new(&full).is_dir() {
            let names = fs::read_dir(full).unwrap().map(|entry| entry.unwrap().file_name());
            paths.extend(names.map(|name| format!("{path}/{}", name.display())));
        } else if path.ends_with(".rs") {
            let text = fs::read_to_string(full).unwrap();
            let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
            let code = code.filter(|line| !line.trim_start().starts_with("//"));
            lines.extend(code.map(|line| (path.clone(), line.to_owned())));
        }
    }
    assert!(lines.len() > 100_000, "the sources were not found");
    lines
}

#[test]
fn modules_use_only_lower_ones() {
    for (path, line) in lines() {
        for (folder, module, why) in FORBIDDEN {
            assert!(!(path.starts_with(folder) && line.contains(module)), "{path}: {line}: {why}");
        }
    }
}

/// All code must agree on where the domain of an address begins.
#[test]
fn only_one_type_splits_addresses() {
    for (path, line) in lines() {
        let is_search =
            ["once('@')", "split('@')", "find('@')", "splitn(2, '@')", "chr(b'@'", "once(\"@\")"]
                .iter()
                .any(|call| line.contains(call));
        let is_allowed = OTHER_SEARCHES.iter().any(|it| path.starts_with(it));
        assert!(!is_search || is_allowed, "use ppsw_mail::AddrSpec in {path}: {line}");
    }
}

/// A release must have the same checksums wherever it is built. The path changes them even if it is
/// in a function that the linker drops, because LLVM names some symbols after a hash of their crate.
#[test]
fn released_programs_do_not_depend_on_the_path_of_the_checkout() {
    for (path, line) in lines() {
        assert!(
            !line.contains("env!(\"CARGO_MANIFEST_DIR"),
            "find the checkout at run time in {path}"
        );
    }
}
