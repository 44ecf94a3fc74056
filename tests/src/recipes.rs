//! Reads the recipes of the manual, and makes the changes that they describe.

use std::{fs, path::Path};

use regex::Regex;

/// A code block, and the text before it.
pub struct Block<'a> {
    pub prose: &'a str,
    pub language: &'a str,
    pub code: &'a str,
}

/// Returns `recipes.md` of a source tree, followed by the sections of the pages that it lists. Up to
/// 0.6.0, that page had all sections itself, and the first releases have none.
pub fn read(root: &Path) -> Option<String> {
    let guides = root.join("docs/guides");
    let index = fs::read_to_string(guides.join("recipes.md")).ok()?;
    let mut all = index.clone();
    for link in Regex::new(r"\]\((recipes-\w+\.md)\)").unwrap().captures_iter(&index) {
        let page = fs::read_to_string(guides.join(&link[1])).unwrap();
        all.push_str(&page[page.find("\n## ").unwrap()..]);
    }
    Some(all)
}

/// Returns the code blocks of a section.
pub fn blocks(section: &str) -> Vec<Block<'_>> {
    let mut pieces = section.split("```");
    let mut blocks = Vec::new();
    while let (Some(prose), Some(block)) = (pieces.next(), pieces.next()) {
        let (language, code) = block.split_once('\n').unwrap();
        blocks.push(Block { prose, language, code });
    }
    blocks
}

/// Adds `code` "to" a file, or "above", "below" or "after" the first match of a text in the policy.
pub fn edit(policy: &Path, prose: &str, code: &str) {
    let place = Regex::new(r"\b(to|above|below|after)\s`([^`]+)`:\s*$").unwrap().captures(prose);
    let (_, [word, name]) = place.unwrap_or_else(|| panic!("no place for {code}")).extract();
    let path = policy.join(if word == "to" { name } else { "policy.kdl" });
    let mut text = fs::read_to_string(&path).unwrap_or_default();
    match (word, text.find(name)) {
        ("to", _) => text.push_str(code),
        (_, None) => panic!("the policy has no {name}"),
        ("above", Some(at)) => text.insert_str(text[..at].rfind('\n').unwrap() + 1, code),
        ("below", Some(at)) => text.insert_str(at + text[at..].find('\n').unwrap() + 1, code),
        (_, Some(at)) => text.insert_str(at + name.len(), &format!(" {}", code.trim())),
    }
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}
