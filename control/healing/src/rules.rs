//! Lets debug builds break a safety rule of self-healing on purpose. This tests that
//! `ppsw-chaos compare` notices when healing does worse than doing nothing.

/// A safety rule that can be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// When two nodes get different results, that alone does not show which of them is at fault.
    Difference,
    /// A failure through a peer must never make a result worse than the node's own.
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
