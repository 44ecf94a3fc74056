//! Checks of a whole message, for rules of the stage `data`.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;
use ppsw_mail::{
    message::{Authors, FromForm, Parts},
    smtp::codes::Codes,
};

use super::decision::{Edit, Verdict};
use crate::language::filter::Filter;

/// A method of sender authentication. Each has a condition of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The client may send mail of the sender's domain (RFC 7208).
    Spf,
    /// A domain has signed the message (RFC 6376).
    Dkim,
    /// The domain of the author confirms the message (RFC 9989).
    Dmarc,
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// The words of [`Check::words`] that hold.
    pub result_keywords: &'static [&'static str],
    /// The facts behind them, for replies and explanations.
    pub why: String,
}

impl Finding {
    /// Returns the result of DMARC if `From` itself is at fault, which takes no DNS to find out.
    ///
    /// `strictest_result` returns the keywords of the strictest DMARC result among the domains
    /// that the field names, with the most specific keyword last. A failure there is added to
    /// `permerror`, so that rules which test only for `reject` still refuse a forgery.
    #[must_use]
    pub fn of_faulty_authors(
        authors: &Authors,
        is_bounce: bool,
        strictest_result: impl FnOnce() -> &'static [&'static str],
    ) -> Option<Self> {
        let (why, strictest_keyword) = match authors.form() {
            FromForm::Missing | FromForm::Valid | FromForm::Repeated => return None,
            // Old servers write `From: MAILER-DAEMON` or `<>` in their bounces.
            FromForm::Unreadable if is_bounce && authors.first_domain().is_none() => return None,
            FromForm::Unreadable if authors.names_one_domain() => return None,
            FromForm::Unreadable => (
                "The From field does not contain a valid address (RFC 5322 3.6.2)",
                strictest_result().last(),
            ),
            // One of the authors that were not checked may ask for rejection.
            FromForm::Excessive => {
                ("The From field is too long, or names too many authors", Some(&"reject"))
            }
        };

        let words: &[&str] = match strictest_keyword {
            Some(&"reject") => &["permerror", "fail", "reject"],
            Some(&"quarantine") => &["permerror", "fail", "quarantine"],
            Some(&"temperror") => &["permerror", "temperror"],
            _ => &["permerror"],
        };
        Some(Self { result_keywords: words, why: why.to_owned() })
    }
}

/// The opinion of a filter about a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterResult {
    pub verdict: Verdict,
    /// Codes for a refusal.
    pub codes: Codes,
    /// Summary for people, such as `virus: clean`.
    pub why: String,
    /// False if the filter did not check the message. Then the verdict is that of its fallback.
    pub checked: bool,
    pub found_malware: bool,
    pub found_spam: bool,
    /// A part of the score may come from a virus scanner, so no user can overrule it.
    pub hints_at_virus: bool,
    /// Spam score in hundredths of a point.
    pub score: Option<i32>,
    /// Changes that the filter wants. They apply only if it accepts the message.
    pub edits: Vec<Edit>,
}

impl Default for FilterResult {
    fn default() -> Self {
        Self {
            verdict: Verdict::Accept,
            codes: Codes::default(),
            why: String::new(),
            checked: true,
            found_malware: false,
            found_spam: false,
            hints_at_virus: false,
            score: None,
            edits: Vec::new(),
        }
    }
}

/// Checks of one message. Each runs when a rule first needs it.
#[async_trait]
pub trait Checks: Debug + Send + Sync {
    /// Returns the result of SPF, DKIM or DMARC.
    async fn finding(&self, check: Check) -> Finding;
    /// Returns the texts of all fields with this name.
    fn fields(&self, name: &str) -> Vec<String>;
    /// Whether the header ends at a malformed line, after which other servers may find more fields.
    fn is_header_broken(&self) -> bool {
        false
    }
    /// Returns our `Received` field and the header, as they are written, if there are any.
    fn raw_header(&self) -> (&[u8], &[u8]) {
        (&[], &[])
    }
    /// Returns the MIME structure of the message.
    fn parts(&self) -> &Parts;
    /// Returns what a filter thinks of the message. `edits` are the changes that rules and filters
    /// have made before.
    async fn filter_result(&self, filter: &Arc<Filter>, edits: &[Edit]) -> FilterResult;
    /// Returns what a filter thinks of the message, unless it would have to be asked for that.
    async fn known_filter_result(&self, _filter: &Arc<Filter>) -> Option<FilterResult> {
        None
    }
}

pub(crate) const CHECKS: [(&str, Check); 3] =
    [("spf", Check::Spf), ("dkim", Check::Dkim), ("dmarc", Check::Dmarc)];

impl Check {
    /// Returns the keywords of all results that this check can have.
    #[must_use]
    pub fn words(self) -> &'static [&'static str] {
        match self {
            Self::Spf => &["pass", "fail", "softfail", "neutral", "none", "temperror", "permerror"],
            Self::Dkim => &["pass", "fail", "none", "temperror"],
            Self::Dmarc => {
                &["pass", "fail", "quarantine", "reject", "none", "temperror", "permerror"]
            }
        }
    }
}
