//! Lets builds with debug assertions break a rule on purpose, which shows that the comparison with doing nothing notices it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A difference does not show who is wrong.
    Difference,
    /// A borrowed path can only help.
    BorrowedPath,
}

/// Whether the environment variable `PPSW_BROKEN_RULE` names this rule.
#[cfg(debug_assertions)]
pub(crate) fn is_broken(rule: Rule) -> bool {
    use std::sync::LazyLock;
    static BROKEN: LazyLock<Option<Rule>> =
        LazyLock::new(|| match std::env::var("PPSW_BROKEN_RULE").ok()?.as_str() {
            "difference" => Some(Rule::Difference),
            "borrowed-path" => Some(Rule::BorrowedPath),
            _ => None,
        });
    *BROKEN == Some(rule)
}

/// A release build keeps all rules.
#[cfg(not(debug_assertions))]
pub(crate) const fn is_broken(_: Rule) -> bool {
    false
}
