//! The `retry` block, which selects a retry rule by address and delivery error. The first line that
//! matches decides, as in Exim.

use kdl::{KdlDocument, KdlNode};
use ppsw_mail::AddrSpec;

use crate::{
    language::{
        compiler::Compiler,
        definitions::Definitions,
        list::{Kind, List, Subject},
        source::{Setting, text},
    },
    retry::{DeliveryError, ErrorPattern, RetryRule},
};

/// Maximum number of lines in the `retry` block. Each failure searches them.
const RETRY_RULES_MAX: usize = 100;

/// The words of the `retry` block.
#[cfg(test)]
pub(crate) const WORDS: [&str; 5] = ["retry", "rule", "domains", "addresses", "errors"];

/// The lines of the `retry` block. Without any, the default rules apply.
#[derive(Debug, Default)]
pub(crate) struct RetryRules {
    lines: Vec<Line>,
}

/// One `rule` statement: a retry schedule and the conditions under which it applies.
#[derive(Debug)]
struct Line {
    domains: Option<List>,
    addresses: Option<List>,
    /// If empty, the line matches any error.
    errors: Vec<ErrorPattern>,
    rule: RetryRule,
}

impl RetryRules {
    /// Returns the retry rule for an address, or `None` if the policy has no `retry` block.
    ///
    /// While an awaited table leaves the choice open, this is the rule that keeps mail the longest.
    pub(crate) fn rule(
        &self,
        definitions: &Definitions,
        address: &str,
        error: &DeliveryError,
    ) -> Option<&RetryRule> {
        let mut longest: Option<&RetryRule> = None;
        for line in &self.lines {
            if !line.is_for(error) {
                continue;
            }
            let (matches, misses) = definitions.tables.watch(|| line.matches(definitions, address));
            let is_unknown = misses.unknown().is_some();
            if (matches || is_unknown)
                && longest.is_none_or(|rule| rule.expires_after() < line.rule.expires_after())
            {
                longest = Some(&line.rule);
            }
            if matches && !is_unknown {
                break;
            }
        }
        longest
    }
}

impl Line {
    fn is_for(&self, error: &DeliveryError) -> bool {
        self.errors.is_empty() || self.errors.iter().any(|pattern| pattern.matches(error))
    }

    fn matches(&self, definitions: &Definitions, address: &str) -> bool {
        let domain = Subject::Domain(AddrSpec::new(address).domain());
        let address = Subject::Address(address);
        self.domains.as_ref().is_none_or(|list| definitions.holds(list, domain))
            && self.addresses.as_ref().is_none_or(|list| definitions.holds(list, address))
    }
}

/// Compiles the `retry` block, if there is one. Its last rule must match all mail.
pub(crate) fn compile(node: Option<&KdlNode>, compiler: &mut Compiler<'_>) -> RetryRules {
    let Some(node) = node else { return RetryRules::default() };
    let children = node.children().map_or(&[][..], KdlDocument::nodes);
    let mut lines = Vec::new();
    for child in children {
        let setting = Setting::node(child);
        if setting.name != "rule" {
            compiler.errors.unknown(setting.span, "statement", setting.name, ["rule"]);
            continue;
        }
        lines.extend(compile_line(&setting, compiler));
    }

    let last = lines.last();
    let ends_with_catch_all = last.is_some_and(|line| {
        line.domains.is_none() && line.addresses.is_none() && line.errors.is_empty()
    });
    // After another error, the catch-all may be missing only because it did not compile.
    if !ends_with_catch_all && compiler.errors.is_empty() {
        let what = "expected a last rule without domains, addresses and errors: without a catch-all, other mail would fail at once";
        compiler.errors.at(node.name().span(), what);
    }
    if lines.len() > RETRY_RULES_MAX {
        let what = format!("expected at most {RETRY_RULES_MAX} rules");
        compiler.errors.at(node.name().span(), what);
    }
    RetryRules { lines }
}

/// Compiles `rule "SCHEDULE"` with its optional conditions.
fn compile_line(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Line> {
    setting.only(&["domains", "addresses", "errors"], &mut compiler.errors);
    let entry = setting.value("a rule like \"F,2h,15m; F,5d,8h\"", &mut compiler.errors)?;
    let rule = text(entry, "a rule like \"F,2h,15m; F,5d,8h\"", &mut compiler.errors)?;
    let rule = rule.parse::<RetryRule>();
    if let Err(error) = &rule {
        compiler.errors.at(entry.span(), error.to_string());
    }

    let domains = list_option(setting, "domains", Kind::Domains, compiler);
    let addresses = list_option(setting, "addresses", Kind::Addresses, compiler);
    let mut errors = Vec::new();
    if let Some(entry) = setting.option("errors") {
        let words = text(entry, "names of errors", &mut compiler.errors).unwrap_or_default();
        for word in words.split_whitespace() {
            match ErrorPattern::parse(word) {
                Some(pattern) => errors.push(pattern),
                None => {
                    compiler.errors.unknown(entry.span(), "error", word, ErrorPattern::NAMES);
                }
            }
        }
    }
    Some(Line { domains, addresses, errors, rule: rule.ok()? })
}

/// Compiles an option whose value is a list, if it is given.
fn list_option(
    setting: &Setting<'_>,
    name: &str,
    kind: Kind,
    compiler: &mut Compiler<'_>,
) -> Option<List> {
    let entry = setting.option(name)?;
    let mut items = Vec::new();
    compiler.words(kind, entry, &mut items);
    Some(List { items })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc, time::Duration};

    use super::*;
    use crate::{
        configuration::Configuration,
        files::POLICY,
        retry::{Cause, Stage},
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn loaded(rules: &str) -> Result<Arc<Configuration>, String> {
        let policy = format!("domains \"ours\" \"a.example\"\nretry {{\n{rules}\n}}\n");
        let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
        Configuration::from_files(&files).map_err(|errors| format!("{errors:?}"))
    }

    #[test]
    fn first_matching_line_decides() {
        let paper = loaded(
            r#"rule "F,2h,15m; F,8h,30m; F,7d,60m; F,14d,2h" domains="+ours"
               rule "F,2h,15m; G,16h,30m,1.5" errors="refused_A timeout_connect_A"
               rule "F,2h,15m; G,16h,30m,1.5; F,5d,8h""#,
        );
        let paper = paper.unwrap();
        let error = |cause, mx| DeliveryError { cause, mx: Some(mx) };
        for (address, error, expected) in [
            ("x@A.example", error(Cause::Refused, false), 14 * DAY),
            ("x@b.example", error(Cause::Refused, false), DAY * 2 / 3),
            ("x@b.example", error(Cause::TimeoutConnect, false), DAY * 2 / 3),
            ("x@b.example", error(Cause::Refused, true), 5 * DAY),
            ("x@b.example", error(Cause::Timeout, false), 5 * DAY),
            ("x@b.example", DeliveryError::default(), 5 * DAY),
        ] {
            let rule = paper.retry_rule(address, &error).unwrap();
            assert_eq!(rule.expires_after(), expected, "{address} {error:?}");
        }
        assert!(loaded("").unwrap_err().contains("expected a last rule"));
        let none = Configuration::from_files(&BTreeMap::from([(POLICY.to_owned(), Vec::new())]));
        assert!(none.unwrap().retry_rule("x@b.example", &DeliveryError::default()).is_none());
    }

    #[test]
    fn lines_may_depend_on_address_and_reply() {
        let rules = r#"rule "F,1h,10m" addresses="boss@a.example" errors="quota"
                       rule "F,2h,10m" errors="rcpt_45x"
                       rule "F,3h,10m""#;
        let rules = loaded(rules).unwrap();
        let hours = |address, code, full| {
            let cause = Cause::Reply { to: Stage::Rcpt, code, full };
            let rule = rules.retry_rule(address, &DeliveryError { cause, mx: None }).unwrap();
            rule.expires_after().as_secs() / 3_600
        };
        assert_eq!(hours("boss@a.example", 452, true), 1);
        assert_eq!(hours("boss@a.example", 452, false), 2);
        assert_eq!(hours("clerk@a.example", 452, true), 2);
        assert_eq!(hours("clerk@a.example", 421, false), 3);
    }

    #[test]
    fn invalid_lines_are_reported() {
        let last = "\nrule \"F,5d,8h\"";
        for (rule, expected) in [
            ("rule \"F,2h\"", "retry rule"),
            ("rule", "rule like"),
            ("rul \"F,2h,15m\"", "did you mean"),
            ("rule \"F,2h,15m\" errors=\"refusd_A\"", "refused_A"),
            ("rule \"F,2h,15m\" domain=\"+ours\"", "domains"),
            ("rule \"F,2h,15m\" domains=\"+oars\"", "ours"),
        ] {
            let why = loaded(&format!("{rule}{last}")).unwrap_err();
            assert!(why.contains(expected), "{rule}: {why}");
        }
        let unconditional = loaded("rule \"F,2h,15m\" errors=\"refused\"").unwrap_err();
        assert!(unconditional.contains("expected a last rule"), "{unconditional}");
        let many = "rule \"F,5d,8h\"\n".repeat(RETRY_RULES_MAX + 1);
        assert!(loaded(&many).unwrap_err().contains("at most"));
    }
}
