//! Checks rules for imports within a crate that the compiler does not check: cycles must be small,
//! and lower layers must not import higher ones.
//!
//! An import is a path to another file of the crate, in code that is not only for tests:
//! `use crate::…`, `super::…`, a module that the file declares, or the same paths inline. A name
//! that a file only re-exports counts as an import from the file that defines it. Files may always
//! import from the modules that contain them, so these imports do not count for cycles.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::panic, reason = "a test fails by panicking")]

mod addresses;
mod checkout;
mod crates;
mod tuples;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// Folders of the crates that follow the rules.
const CRATES: [&str; 32] = [
    "proto/base",
    "proto",
    "spool",
    "control/healing",
    "control",
    "node/rules/mail",
    "node/rules/sender-auth",
    "node/rules/policy",
    "node/mail-path/dial",
    "node/mail-path/filter",
    "node/services/spreadsheets",
    "node/programs/postfix-import",
    "node/rules/list-rules",
    "node/services/web",
    "node/mail-path/log-search",
    "node/programs/smtp-kit",
    "control/ctl",
    "node/mail-path/sys",
    "node/mail-path/dns",
    "node/mail-path/observe",
    "node/mail-path/soft-state",
    "node/mail-path/client",
    "node/mail-path/sign-and-verify",
    "node/mail-path/config",
    "node/mail-path/smtp",
    "node/mail-path/deliver",
    "node/services/list-server",
    "node/services/table-sources",
    "node/programs/setup",
    "node",
    "tests",
    "chaos",
];

/// Maximum number of files in an import cycle. They must also belong to one module.
const CYCLE_FILES_MAX: usize = 3;

/// Forbidden imports: importing path, imported path (both include all files below), and the reason.
const FORBIDDEN: [(&str, &str, &str); 9] = [
    ("control/src", "control/src/plane", "it starts and stops all other parts"),
    ("control/src/state", "control/src/context", "the state is pure, so that all replicas agree"),
    ("control/src/context", "control/src/reconcile", "the context starts nothing"),
    ("control/src/context", "control/src/serve", "the context starts nothing"),
    ("control/src/reconcile", "control/src/serve", "a node tends its groups whoever calls it"),
    (
        "node/rules/policy/src/acl",
        "node/rules/policy/src/route",
        "ACLs ask a verifier about addresses",
    ),
    (
        "node/rules/policy/src/acl",
        "node/rules/policy/src/configuration",
        "it is made of ACLs and routes",
    ),
    (
        "node/rules/policy/src/route",
        "node/rules/policy/src/acl",
        "routes do not depend on who sends",
    ),
    (
        "node/rules/policy/src/route",
        "node/rules/policy/src/configuration",
        "it is made of ACLs and routes",
    ),
];

/// Names of modules from the root of the crate, or the segments of a path in the code.
type Names = Vec<String>;

/// Maps pairs of importing and imported module to the imported names.
type Imports = BTreeMap<(Names, Names), BTreeSet<String>>;

#[test]
fn import_cycles_are_small() {
    let cycles: Vec<String> =
        CRATES.iter().flat_map(|folder| Crate::load(folder).cycles()).collect();
    assert!(
        cycles.is_empty(),
        "at most {CYCLE_FILES_MAX} files of one module may import each other:\n{}",
        cycles.join("\n")
    );
}

#[test]
fn layers_import_only_lower_ones() {
    let mut found = Vec::new();
    for krate in CRATES.map(Crate::load) {
        for ((from, to), names) in krate.imports() {
            let (from, to) = (krate.file(&from), krate.file(&to));
            for (importer, imported, why) in FORBIDDEN {
                if is_below(&from, importer)
                    && is_below(&to, imported)
                    && !is_below(&from, imported)
                {
                    found.push(format!("  {from} imports {names:?} from {to}: {why}"));
                }
            }
        }
    }
    assert!(found.is_empty(), "forbidden imports:\n{}", found.join("\n"));
}

#[test]
fn re_exports_and_tests_do_not_count_as_imports() {
    let files = BTreeMap::from([
        ("src/lib.rs", "mod a; mod b; mod c; pub use a::One;"),
        ("src/a.rs", "use crate::b::Two; pub struct One; #[cfg(test)] mod tests { use crate::c; }"),
        ("src/b/mod.rs", "mod d; pub use d::Two; // crate::a"),
        ("src/b/d.rs", "pub struct Two; fn f() { \"crate::c::f\"; crate::c::f() }"),
        ("src/c.rs", "use crate::{self as root, One}; pub fn f() {}"),
    ]);
    let krate = Crate::read("x", |path| files.get(path).map(|&text| text.to_owned()));
    let cycles = krate.cycles();
    assert_eq!(cycles.len(), 1, "{cycles:?}");
    for line in
        ["x/src/a.rs imports Two from x/src/b/d.rs", "x/src/b/d.rs imports f from x/src/c.rs"]
    {
        assert!(cycles[0].contains(line), "{cycles:?}");
    }
    assert!(!cycles[0].contains("b/mod.rs"), "{cycles:?}");
}

/// The modules of a crate, except those that are only for tests.
struct Crate {
    folder: String,
    modules: BTreeMap<Names, Module>,
}

struct Module {
    file: String,
    children: BTreeSet<String>,
    /// Maps each imported name to its path.
    aliases: BTreeMap<String, Names>,
    /// All paths that the file itself uses.
    paths: Vec<Names>,
}

impl Crate {
    fn load(folder: &str) -> Self {
        let root: PathBuf = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder);
        Self::read(folder, |path| fs::read_to_string(root.join(path)).ok())
    }

    fn read(folder: &str, read: impl Fn(&str) -> Option<String>) -> Self {
        let mut modules = BTreeMap::new();
        let mut waiting = vec![Names::new()];
        while let Some(name) = waiting.pop() {
            let path = name.join("/");
            let files = match name.as_slice() {
                [] => vec!["src/lib.rs".to_owned(), "src/main.rs".to_owned()],
                _ => vec![format!("src/{path}.rs"), format!("src/{path}/mod.rs")],
            };
            let found = files.iter().find_map(|file| Some((file, read(file)?)));
            let (file, text) =
                found.unwrap_or_else(|| panic!("{folder}: no file of module {path}"));
            let module = Module::parse(format!("{folder}/{file}"), &without_tests(tokens(&text)));
            waiting.extend(
                module
                    .children
                    .iter()
                    .map(|child| [&name[..], std::slice::from_ref(child)].concat()),
            );
            modules.insert(name, module);
        }
        Self { folder: folder.to_owned(), modules }
    }

    fn file(&self, module: &[String]) -> String {
        self.modules[module].file.clone()
    }

    fn imports(&self) -> Imports {
        let mut imports = Imports::new();
        for (from, module) in &self.modules {
            for path in &module.paths {
                if let Some(to) = self.definition(from, path).filter(|to| to != from) {
                    let name = path.last().cloned().unwrap_or_default();
                    imports.entry((from.clone(), to)).or_default().insert(name);
                }
            }
        }
        imports
    }

    /// Finds the module that defines the target of a path in `from`. Returns `None` for other
    /// crates.
    fn definition(&self, from: &[String], path: &[String]) -> Option<Names> {
        let (first, mut rest) = path.split_first()?;
        let mut at = match first.as_str() {
            "crate" => Names::new(),
            "self" => from.to_vec(),
            "super" => from.split_last()?.1.to_vec(),
            child if self.modules[from].children.contains(child) => [from, &path[..1]].concat(),
            _ => return None,
        };
        while let Some((name, more)) = rest.split_first() {
            let module = &self.modules[&at];
            if name == "super" {
                at.pop();
            } else if module.children.contains(name) {
                at.push(name.clone());
            } else if let Some(alias) = module.aliases.get(name) {
                return self.definition(&at, &[alias, more].concat());
            } else {
                break;
            }
            rest = more;
        }
        Some(at)
    }

    /// Describes the cycles that are too large, with their imports.
    fn cycles(&self) -> Vec<String> {
        let mut imports = self.imports();
        imports.retain(|(from, to), _| !from.starts_with(to));
        let reachable = |from: &Names| {
            let (mut seen, mut waiting) = (BTreeSet::new(), vec![from]);
            while let Some(at) = waiting.pop() {
                let next = imports.keys().filter(|(importer, _)| importer == at).map(|(_, to)| to);
                waiting.extend(next.filter(|to| seen.insert((*to).clone())));
            }
            seen
        };
        let reach: BTreeMap<&Names, BTreeSet<Names>> =
            self.modules.keys().map(|module| (module, reachable(module))).collect();
        let cycles: BTreeSet<BTreeSet<&Names>> = reach
            .iter()
            .filter(|(module, seen)| seen.contains(**module))
            .map(|(module, seen)| {
                reach
                    .keys()
                    .copied()
                    .filter(|other| seen.contains(*other) && reach[other].contains(*module))
                    .collect()
            })
            .collect();
        let is_large = |cycle: &BTreeSet<&Names>| {
            let tops: BTreeSet<_> = cycle.iter().map(|module| module.first()).collect();
            cycle.len() > CYCLE_FILES_MAX || tops.len() > 1
        };
        let show = |cycle: BTreeSet<&Names>| {
            let inside =
                imports.iter().filter(|((from, to), _)| cycle.contains(from) && cycle.contains(to));
            let lines = inside.map(|((from, to), names)| {
                let names: Vec<_> = names.iter().map(String::as_str).collect();
                format!("  {} imports {} from {}", self.file(from), names.join(", "), self.file(to))
            });
            let title = format!("{}, {} files:", self.folder, cycle.len());
            [title].into_iter().chain(lines).collect::<Vec<_>>().join("\n")
        };
        cycles.into_iter().filter(is_large).map(show).collect()
    }
}

impl Module {
    fn parse(file: String, tokens: &[String]) -> Self {
        let mut module =
            Self { file, children: BTreeSet::new(), aliases: BTreeMap::new(), paths: Vec::new() };
        let (mut exported, mut words) = (Vec::new(), BTreeSet::new());
        let mut at = 0;
        let token = |at: usize| tokens.get(at).map_or("", String::as_str);
        while at < tokens.len() {
            match (token(at), token(at + 1), token(at + 2)) {
                ("mod", name, ";") => {
                    module.children.insert(name.to_owned());
                    at += 3;
                }
                // `use<…>` in a type is not an import.
                ("use", next, _) if next != "<" => {
                    let is_public = at > 0 && ["pub", ")"].contains(&token(at - 1));
                    let mut names = Vec::new();
                    at = use_tree(tokens, at + 1, &[], &mut names);
                    for (alias, path) in names {
                        if is_public {
                            exported.push((alias.clone(), path.clone()));
                        } else {
                            module.paths.push(path.clone());
                        }
                        module.aliases.insert(alias, path);
                    }
                }
                (_, "::", _) => {
                    let mut path = vec![tokens[at].clone()];
                    at += 1;
                    while token(at) == "::" && is_word(token(at + 1)) {
                        path.push(tokens[at + 1].clone());
                        at += 2;
                    }
                    words.insert(path[0].clone());
                    module.paths.push(path);
                }
                (word, ..) => {
                    words.insert(word.to_owned());
                    at += 1;
                }
            }
        }
        let used = exported.into_iter().filter(|(alias, _)| words.contains(alias));
        module.paths.extend(used.map(|(_, path)| path));
        module
    }
}

/// Parses one branch of a `use` declaration into pairs of name and path. Returns the index after
/// it.
fn use_tree(
    tokens: &[String],
    mut at: usize,
    prefix: &[String],
    names: &mut Vec<(String, Names)>,
) -> usize {
    let mut path = prefix.to_vec();
    while !["{", ",", "}", ";", "as"].contains(&tokens[at].as_str()) {
        if tokens[at] != "::" {
            path.push(tokens[at].clone());
        }
        at += 1;
    }
    if tokens[at] == "{" {
        while tokens[at] != "}" {
            at += 1;
            if tokens[at] != "}" {
                at = use_tree(tokens, at, &path, names);
            }
        }
        return at + 1;
    }
    if path.len() > 1 && path.last().is_some_and(|name| name == "self") {
        path.pop();
    }
    let mut alias = path.last().cloned().unwrap_or_default();
    if tokens[at] == "as" {
        alias.clone_from(&tokens[at + 1]);
        at += 2;
    }
    names.push((alias, path));
    at
}

/// Removes items that are marked `#[cfg(test)]`.
fn without_tests(tokens: Vec<String>) -> Vec<String> {
    const MARK: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let mut kept = Vec::new();
    let mut rest = tokens.as_slice();
    while let Some((token, more)) = rest.split_first() {
        rest = more;
        if token != MARK[0] || !more.iter().zip(&MARK[1..]).all(|(token, mark)| token == mark) {
            kept.push(token.clone());
            continue;
        }
        let mut depth = 0;
        let end = more[MARK.len() - 1..].iter().position(|token| {
            match token.as_str() {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => depth -= 1,
                _ => {}
            }
            depth == 0 && [";", "}"].contains(&token.as_str())
        });
        rest = &more[MARK.len() + end.unwrap_or(more.len() - MARK.len())..];
    }
    kept
}

/// Splits a text into words, `::` and single characters. Drops comments and literals.
fn tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if let Some(length) = literal(rest) {
            length
        } else {
            let length = match rest.find(|c: char| !c.is_alphanumeric() && c != '_') {
                Some(0) if rest.starts_with("::") => 2,
                Some(0) => first.len_utf8(),
                end => end.unwrap_or(rest.len()),
            };
            tokens.extend((!first.is_whitespace()).then(|| rest[..length].to_owned()));
            length
        };
        rest = &rest[length..];
    }
    tokens
}

/// Length of the string or character literal at the start of a text.
fn literal(text: &str) -> Option<usize> {
    let body = text.strip_prefix(['b', 'c']).unwrap_or(text);
    let before = text.len() - body.len();
    if let Some(raw) = body.strip_prefix('r') {
        let quoted = raw.trim_start_matches('#');
        let end = format!("\"{}", "#".repeat(raw.len() - quoted.len()));
        if let Some(quoted) = quoted.strip_prefix('"') {
            let start = text.len() - quoted.len();
            return Some(quoted.find(&end).map_or(text.len(), |at| start + at + end.len()));
        }
    }
    let quote = body.chars().next().filter(|c| ['"', '\''].contains(c))?;
    let mut escaped = false;
    let end = body.char_indices().skip(1).find(|(_, c)| {
        let ends = *c == quote && !escaped;
        escaped = *c == '\\' && !escaped;
        ends
    });
    let length = end.map_or(body.len(), |(at, _)| at + 1);
    // A quote may also begin a lifetime.
    let is_lifetime =
        quote == '\'' && !body[1..].starts_with('\\') && body[..length].chars().count() != 3;
    (!is_lifetime).then_some(before + length)
}

fn is_word(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Whether a file is `place` or below it. `place` has no file extension.
fn is_below(file: &str, place: &str) -> bool {
    file.strip_prefix(place).is_some_and(|rest| rest.starts_with(['/', '.']))
}
