//! Compiles the `rewrite` blocks of a policy.

use kdl::{KdlDocument, KdlNode};
use miette::SourceSpan;
use ppsw_base::Glob;
use ppsw_mail::{
    AddrSpec, canonical,
    smtp::{address::is_domain, mailbox_fault},
};
use regex::Regex;

use super::{
    ALL_PLACES, DomainPattern, Flags, PLACES, Pattern, REWRITE_RULES_MAX, Rewrites, Rule, RuleSet,
    maps,
};
use crate::{
    language::{
        compiler::Compiler,
        item_syntax,
        list::{Kind, List},
        slots::OneAddress,
        source::{Setting, flag, place, text},
        template::{Piece, Scope, Template},
        text_syntax,
    },
    tables::spellings::Spellings,
};

/// Compiles the `rewrite` blocks. Rules and transports can refer to them afterwards.
pub(crate) fn compile(
    unnamed: Option<&KdlNode>,
    named: &[&KdlNode],
    compiler: &mut Compiler<'_>,
) -> Rewrites {
    let mut rewrites = Rewrites::default();
    if let Some(node) = unnamed {
        compile_block(node, &RuleSet::default(), &mut rewrites, compiler);
    }
    for node in named {
        let Some(name) = compiler.name(node) else { continue };
        if compiler.rewrite_names.iter().any(|known| known == name) {
            compiler.errors.at(node.name().span(), format!("rewrite {name:?} is defined twice"));
        }
        compiler.rewrite_names.push(name.to_owned());
        compile_block(node, &RuleSet(Some(name.into())), &mut rewrites, compiler);
    }
    rewrites
}

/// Compiles the rules of one block, and adds them to `rewrites`.
fn compile_block(
    node: &KdlNode,
    set: &RuleSet,
    rewrites: &mut Rewrites,
    compiler: &mut Compiler<'_>,
) {
    let children = node.children().map_or(&[][..], KdlDocument::nodes);
    // An empty block with a name exempts a client from rewriting.
    if children.is_empty() && set.0.is_none() || node.entries().len() > 1 {
        let what = "expected rewrite { address \"PATTERN\" to=\"ADDRESS\" flags=\"…\" }";
        compiler.errors.at(node.name().span(), what);
    }
    if children.len() > REWRITE_RULES_MAX {
        let what = format!("expected at most {REWRITE_RULES_MAX} rewriting rules");
        compiler.errors.at(node.name().span(), what);
    }
    for child in children {
        if child.name().value() == "qualify" {
            compile_qualify(child, set, rewrites, compiler);
        } else {
            rewrites.rules.extend(compile_rule(child, set, compiler));
        }
    }
}

/// Compiles the rule `qualify`, which names the domain for header addresses that have none.
fn compile_qualify(
    node: &KdlNode,
    set: &RuleSet,
    rewrites: &mut Rewrites,
    compiler: &mut Compiler<'_>,
) {
    let setting = Setting::node(node);
    setting.only(&[], &mut compiler.errors);
    let Some(domain) = setting.text("a domain", &mut compiler.errors) else { return };
    let domain = canonical(domain).into_owned();
    if !is_domain(&domain) {
        compiler.errors.at(setting.span, format!("expected a domain, but found {domain:?}"));
    }
    if rewrites.qualify.iter().any(|(block, _)| block == set) {
        compiler.errors.at(setting.span, "a block can have only one qualify");
    }
    rewrites.qualify.push((set.clone(), domain));
}

/// The words of the `rewrite` block.
#[cfg(test)]
pub(crate) const WORDS: [&str; 8] =
    ["rewrite", "address", "to", "flags", "open", "map", "masquerade", "qualify"];

/// The letters of all flags.
#[cfg(test)]
pub(crate) fn flag_letters() -> impl Iterator<Item = char> {
    PLACES.into_iter().map(|(letter, _)| letter).chain(['q', 'R', 'w'])
}

fn compile_rule(node: &KdlNode, set: &RuleSet, compiler: &mut Compiler<'_>) -> Option<Rule> {
    let setting = Setting::node(node);
    let (pattern, to) = match setting.name {
        "address" => compile_address_rule(&setting, compiler)?,
        "map" => (Pattern::Replacer(maps::compile_map(&setting, compiler)?), None),
        "masquerade" => (Pattern::Replacer(maps::compile_masquerade(&setting, compiler)?), None),
        other => {
            let known = ["address", "map", "masquerade", "qualify"];
            compiler.errors.unknown(setting.span, "kind of rewriting rule", other, known);
            return None;
        }
    };
    let mut flags = match setting.option("flags") {
        Some(entry) => {
            let letters = text(entry, "flags like \"hF\"", &mut compiler.errors)?;
            parse_flags(letters, entry.span(), compiler)?
        }
        None => Flags::default(),
    };
    // A map is applied to its own result, unless its option `repeat` is off.
    flags.repeat |= setting.name == "map"
        && setting.option("repeat").is_none_or(|entry| flag(entry, &mut compiler.errors));
    if flags.places == 0 {
        flags.places = ALL_PLACES;
    }
    let is_open = setting.option("open").is_some_and(|entry| flag(entry, &mut compiler.errors));
    let place = place(node, &compiler.errors);
    Some(Rule { set: set.clone(), place, pattern, to, flags, is_open })
}

/// Compiles the pattern and the replacement of a rule `address`. `to="*"` means no replacement.
fn compile_address_rule(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<(Pattern, Option<Template<OneAddress>>)> {
    setting.only(&["to", "flags", "open"], &mut compiler.errors);
    let entry = setting.value("a pattern like \"*@cam\"", &mut compiler.errors)?;
    let written = text(entry, "a pattern like \"*@cam\"", &mut compiler.errors)?;
    let pattern = compile_pattern(written, entry.span(), compiler)?;
    let Some(to) = setting.option("to") else {
        compiler.errors.at(setting.span, "expected to=\"ADDRESS\": the replacement");
        return None;
    };
    let to = match text(to, "an address", &mut compiler.errors)? {
        "*" => None,
        text => Some(compile_replacement(text, to.span(), &pattern, compiler)?.typed()),
    };
    Some((pattern, to))
}

fn compile_pattern(text: &str, span: SourceSpan, compiler: &mut Compiler<'_>) -> Option<Pattern> {
    if text.starts_with('^') {
        return match Regex::new(&format!("(?i){text}")) {
            Ok(regex) => Some(Pattern::Whole(regex, Box::new(Spellings::of(text)))),
            Err(error) => {
                compiler.errors.at(span, format!("no regular expression: {error}"));
                None
            }
        };
    }
    let Some((local, domain)) = AddrSpec::new(text)
        .parts()
        .filter(|(local, domain)| !local.is_empty() && !domain.is_empty())
    else {
        let what = "expected an address with * for anything, like \"*@*.example\", or ^ and a regular expression";
        compiler.errors.at(span, what);
        return None;
    };
    let domain = match domain.strip_prefix('+') {
        Some(name) => {
            DomainPattern::Listed(List { items: vec![compiler.named(Kind::Domains, name, span)?] })
        }
        None => {
            if let Some(fault) = item_syntax::fault(Kind::Addresses, text) {
                compiler.errors.warn(span, fault);
            }
            DomainPattern::Wild(Glob::new(&canonical(domain).to_ascii_lowercase()))
        }
    };
    Some(Pattern::Parts { local: Glob::new(&local.to_ascii_lowercase()), domain })
}

/// Compiles a replacement, and checks that it gives an address and uses only existing captures.
fn compile_replacement(
    text: &str,
    span: SourceSpan,
    pattern: &Pattern,
    compiler: &mut Compiler<'_>,
) -> Option<Template> {
    let template = compiler.template(span, text, Scope::Rewrite)?;
    let capture_count = match pattern {
        Pattern::Parts { local, domain: DomainPattern::Wild(domain) } => {
            local.stars() + domain.stars()
        }
        Pattern::Parts { local, domain: DomainPattern::Listed(_) } => local.stars(),
        Pattern::Whole(regex, _) => regex.captures_len() - 1,
        Pattern::Replacer(_) => 0,
    };
    if let Some(highest) = template.wildcards().filter(|highest| *highest > capture_count) {
        compiler
            .errors
            .at(span, format!("{{{highest}}}: the pattern has only {capture_count} captures"));
    }
    if template.literal().is_some_and(|text| mailbox_fault(text).is_some()) {
        compiler.errors.at(span, format!("{text:?} is not an address; expected local-part@domain"));
    } else if matches!(pattern, Pattern::Parts { .. })
        && matches!(template.pieces(), [Piece::Wildcard(1..)])
    {
        // The replacement is a lone capture, such as `{1}`. In `LOCAL@DOMAIN`, a `*` captures text
        // from only one side of the `@`, so it cannot yield a whole address.
        compiler.warn(span, text, Some("this gives no domain; write \"{1}@DOMAIN\"".to_owned()));
    } else {
        compiler.warn(span, text, text_syntax::address_fault(&template));
    }
    Some(template)
}

fn parse_flags(letters: &str, span: SourceSpan, compiler: &mut Compiler<'_>) -> Option<Flags> {
    let mut flags = Flags::default();
    for letter in letters.chars() {
        match letter {
            'q' => flags.quit = true,
            'R' => flags.repeat = true,
            'w' => flags.whole = true,
            letter => match PLACES.iter().find(|(known, _)| *known == letter) {
                Some((_, bits)) => flags.places |= bits,
                None => {
                    let what = format!(
                        "unknown flag {letter:?}; known are E F T (envelope), h f s r t c b (header), q R w"
                    );
                    compiler.errors.at(span, what);
                    return None;
                }
            },
        }
    }
    Some(flags)
}
