//! Expands the symbols of `grammar.toml`, which describes its own format.

use std::{collections::HashMap, sync::LazyLock};

use crate::work::Dice;

static GRAMMAR: LazyLock<HashMap<String, Vec<String>>> = LazyLock::new(|| {
    toml::from_str(include_str!("grammar.toml")).unwrap_or_else(|error| panic!("{error}"))
});

/// Returns the lines of the next policy.
pub(super) fn policy(dice: &mut Dice) -> String {
    Expansion { dice, chosen: HashMap::new() }.symbol("policy")
}

struct Expansion<'a> {
    dice: &'a mut Dice,
    /// The text of each symbol that has occurred in this policy.
    chosen: HashMap<&'static str, String>,
}

impl Expansion<'_> {
    fn symbol(&mut self, symbol: &'static str) -> String {
        if let Some(text) = self.chosen.get(symbol) {
            return text.clone();
        }
        let name = symbol.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end();
        let alternatives =
            GRAMMAR.get(name).unwrap_or_else(|| panic!("grammar.toml lacks {name:?}"));
        let mut rest = self.dice.deal(name, &Vec::from_iter(alternatives)).as_str();
        let mut text = String::new();
        while let Some((before, after)) = rest.split_once('‹') {
            let (inner, after) = after.split_once('›').expect("each ‹ has its ›");
            text += before;
            text += &self.symbol(inner);
            rest = after;
        }
        text += rest;
        self.chosen.insert(symbol, text.clone());
        text
    }
}

#[test]
fn every_symbol_is_defined_and_used() {
    let mut dice = Dice::new(1, "");
    let mut used = Vec::new();
    for _ in 0..1000 {
        let mut expansion = Expansion { dice: &mut dice, chosen: HashMap::new() };
        expansion.symbol("policy");
        used.extend(expansion.chosen.into_keys());
    }
    let unused = Vec::from_iter(GRAMMAR.keys().filter(|name| !used.contains(&name.as_str())));
    assert!(unused.is_empty(), "no policy has {unused:?}");
}
