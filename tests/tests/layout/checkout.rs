//! Checks that the path of the checkout is not compiled into `ppswd` or `ppswctl`.
//!
//! A release must have the same checksums wherever it is built. The path changes them even if it is
//! in a function that the linker drops, because LLVM names some symbols after a hash of their crate.

use super::{CRATES, Crate, fs, tokens, without_tests};

/// Crates that no released program links.
const UNRELEASED: [&str; 2] = ["tests", "chaos"];

/// Whether the code outside tests has the path of its package compiled in.
fn names_the_checkout(source: &str) -> bool {
    // Literals are not tokens, so the whole call becomes a word.
    let source = source.replace("env!(\"CARGO_MANIFEST_DIR\")", "CHECKOUT");
    without_tests(tokens(&source)).iter().any(|token| token == "CHECKOUT")
}

#[test]
fn released_programs_do_not_depend_on_the_path_of_the_checkout() {
    let mut found = Vec::new();
    for folder in CRATES.iter().filter(|folder| !UNRELEASED.contains(folder)) {
        for module in Crate::load(folder).modules.into_values() {
            let path = format!("{}/../{}", env!("CARGO_MANIFEST_DIR"), module.file);
            if names_the_checkout(&fs::read_to_string(path).unwrap()) {
                found.push(module.file);
            }
        }
    }
    assert!(found.is_empty(), "find the checkout at run time in {found:#?}");
}

#[test]
fn path_is_recognized_only_outside_tests() {
    let function = "fn f() { env!(\"CARGO_MANIFEST_DIR\"); }";
    assert!(names_the_checkout(function));
    assert!(!names_the_checkout(&format!("#[cfg(test)] mod tests {{ {function} }}")));
}
