//! Compiles `local-part-prefix` and `local-part-suffix`.

use crate::{
    language::{compiler::Compiler, source::Setting},
    route::router::Suffix,
};

/// Compiles suffixes. `#true` stands for those that `recipient_delimiter` defines.
pub(super) fn suffixes(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Vec<Suffix> {
    let uses_delimiter =
        matches!(setting.values[..], [entry] if entry.value().as_bool() == Some(true));
    if !uses_delimiter {
        return affixes(setting, compiler).iter().map(|word| Suffix::parse(word)).collect();
    }
    if compiler.recipient_delimiter.is_empty() {
        let what = "local-part-suffix=#true needs `recipient_delimiter`";
        compiler.errors.help(setting.span, what, "set that, or name a suffix such as \"+*\"");
    }
    vec![Suffix::Delimited(compiler.recipient_delimiter.to_ascii_lowercase())]
}

/// Compiles prefixes or suffixes. They are in lower case.
pub(super) fn affixes(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Vec<String> {
    let text = setting.text("a text like \"-request\" or \"+*\"", &mut compiler.errors);
    let words = text.unwrap_or_default().split_whitespace().map(str::to_ascii_lowercase);
    let mut valid_affixes = Vec::new();
    for word in words {
        let without_wildcard = if setting.name == "local-part-prefix" {
            word.strip_prefix('*')
        } else {
            word.strip_suffix('*')
        };
        let without_wildcard = without_wildcard.unwrap_or(&word);
        if without_wildcard.is_empty() || without_wildcard.contains('*') {
            let what =
                "expected a string; a prefix may begin, and a suffix may end, with one \"*\"";
            compiler.errors.at(setting.span, what);
        } else {
            valid_affixes.push(word);
        }
    }
    if text.is_some() && valid_affixes.is_empty() {
        compiler.errors.at(setting.span, format!("{:?} needs a text", setting.name));
    }
    valid_affixes
}
