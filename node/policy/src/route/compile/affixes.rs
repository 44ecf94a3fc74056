//! Compiles `local-part-prefix` and `local-part-suffix`.

use crate::{
    language::{compiler::Compiler, source::Setting},
    route::router::Suffix,
};

/// Compiles suffixes. `#true` stands for those that `recipient_delimiter` defines.
pub(super) fn suffixes(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Vec<Suffix> {
    if !matches!(setting.values[..], [entry] if entry.value().as_bool() == Some(true)) {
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
    let mut good = Vec::new();
    for word in words {
        let inner = if setting.name == "local-part-prefix" {
            word.strip_prefix('*')
        } else {
            word.strip_suffix('*')
        };
        let inner = inner.unwrap_or(&word);
        if inner.is_empty() || inner.contains('*') {
            let what =
                "expected a string; a prefix may begin, and a suffix may end, with one \"*\"";
            compiler.errors.at(setting.span, what);
        } else {
            good.push(word);
        }
    }
    if text.is_some() && good.is_empty() {
        compiler.errors.at(setting.span, format!("{:?} needs a text", setting.name));
    }
    good
}
