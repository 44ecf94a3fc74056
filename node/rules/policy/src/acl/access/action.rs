//! The actions in access tables and in the answers of policy services (Postfix's access(5)).
//!
//! An action is a keyword or a reply code with an optional argument, such as `REJECT text` or
//! `450 text`. Anything else is read as a list of restrictions.
//!
//! In a pattern table, an action may contain captures, which the client chooses. An example is `$1`
//! in `/^(.*)@old\.example$/ REJECT $1 has moved`. If we parsed the expanded string, a blank or
//! comma from the client could change the structure of the action.
//!
//! Actions are therefore parsed from a [`Span`], which keeps these values apart from the text that
//! the administrator has written, and splits only at written characters. Its method `shown` returns
//! both as plain text.

use ppsw_mail::{
    AddrSpec,
    smtp::codes::{Class, Codes, Enhanced},
};

use super::restriction::{Restriction, dns_list};
use crate::language::{
    filled::Span,
    label::{self, BadLabel},
    slots::Misfit,
};

/// An action, which borrows from its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action<'a> {
    /// Accepts, and so ends the current list of rules.
    Permit,
    /// Makes no decision, so the next rule runs.
    Dunno,
    Reject(RefusalText<'a>),
    Defer(RefusalText<'a>),
    /// Refuses with this reply code.
    Reply(u16, RefusalText<'a>),
    /// Goes on, but turns a later acceptance into a deferral.
    DeferIfPermit(RefusalText<'a>),
    /// Goes on, but turns a later permanent refusal into a deferral.
    DeferIfReject(RefusalText<'a>),
    Effect(Effect<'a>),
    Prepend(Field<'a>),
    /// Names of ACLs and built-in restrictions; see [`item_names`].
    Restrictions(&'a str),
}

/// An action that access tables and header checks have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect<'a> {
    Discard(&'a str),
    Hold(&'a str),
    Redirect(Span<'a>),
    Bcc(Span<'a>),
    Label(&'a str),
    Log(&'a str),
}

/// The text of a refusal, and the enhanced status code that preceded it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusalText<'a> {
    pub(crate) status: Option<Enhanced>,
    pub(crate) text: &'a str,
}

/// A header field in an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    pub(crate) name: &'a str,
    /// Everything after the colon.
    pub(crate) value: &'a str,
}

/// The reason why a text is not a usable action.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadAction {
    #[error("expected an action such as OK, DUNNO or REJECT, but found nothing")]
    Empty,
    #[error("expected an address with its domain, but found {0:?}")]
    Address(String),
    #[error("expected a header field like \"X-Name: value\", but found {0:?}")]
    Field(String),
    #[error(transparent)]
    Label(#[from] BadLabel),
    #[error(
        "FILTER is not supported; write LABEL NAME, and choose the host with a router that has \
         label=\"NAME\""
    )]
    Filter,
    #[error("HANGUP is not supported; write \"421 text\" or \"521 text\" to close the connection")]
    Hangup,
    #[error(
        "expected an action such as OK or REJECT, a built-in restriction or the name of an acl \
         without stages, but found {0:?}"
    )]
    Unknown(String),
    #[error(
        "expected REJECT, DISCARD, HOLD, IGNORE, STRIP, REPLACE, PREPEND, REDIRECT, BCC, LABEL, \
         WARN, INFO, PASS or DUNNO, but found {0:?}"
    )]
    NotForHeaders(String),
    #[error("the body cannot be changed, so expected no IGNORE, STRIP, REPLACE or PREPEND")]
    NotForBodies,
    #[error("expected a DNS list like bl.example or bl.example=127.0.0.[2..4], but found {0:?}")]
    DnsList(String),
    /// A capture is not valid in the place where the action uses it.
    #[error(transparent)]
    Misfit(Misfit),
}

/// A complete reply that refuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) reply: u16,
    pub(crate) status: Enhanced,
    pub(crate) text: String,
}

impl Refusal {
    pub(crate) fn new(reply: u16, status: &str, text: String) -> Self {
        Self { reply, status: Enhanced::new(status), text }
    }

    /// Overrides the reply code and the enhanced status code, where `codes` has them.
    pub(crate) fn with(self, codes: Codes) -> Self {
        let reply = codes.reply.unwrap_or(self.reply);
        Self { reply, status: codes.enhanced.unwrap_or(self.status), text: self.text }
    }

    pub(crate) const fn class(&self) -> Class {
        if self.reply < 500 { Class::Later } else { Class::Never }
    }

    /// Returns both codes. The reply code decides their class.
    pub(crate) fn codes(&self) -> Codes {
        Codes { reply: Some(self.reply), enhanced: Some(self.status.of_class(self.class())) }
    }
}

impl<'a> Action<'a> {
    pub(crate) fn parse(text: impl Into<Span<'a>>) -> Result<Self, BadAction> {
        let text = whole_action(text.into());
        let (word, rest) = first_word(text);
        let keyword = word.to_ascii_uppercase();
        if let Some(effect) = Effect::parse(&keyword, rest)? {
            return Ok(Self::Effect(effect));
        }

        Ok(match keyword.as_str() {
            "" => return Err(BadAction::Empty),
            "OK" | "RELAY" => Self::Permit,
            "DUNNO" => Self::Dunno,
            "REJECT" => Self::Reject(RefusalText::parse(rest)),
            "DEFER" => Self::Defer(RefusalText::parse(rest)),
            "DEFER_IF_PERMIT" => Self::DeferIfPermit(RefusalText::parse(rest)),
            "DEFER_IF_REJECT" => Self::DeferIfReject(RefusalText::parse(rest)),
            "PREPEND" => Self::Prepend(Field::parse(rest.shown().trim())?),
            "FILTER" => return Err(BadAction::Filter),
            "HANGUP" => return Err(BadAction::Hangup),
            // As in Postfix, a number alone accepts. POP-before-SMTP programs let a client relay by
            // adding it to a table, with the time of its login as the value. As a result, even
            // `550` accepts unless a text follows it.
            _ if is_number(word) && rest.is_empty() => Self::Permit,
            _ => match refusal_code(word) {
                Some(code) => Self::Reply(code, RefusalText::parse(rest)),
                None => Self::parse_restrictions(text)?,
            },
        })
    }

    fn parse_restrictions(text: Span<'a>) -> Result<Self, BadAction> {
        // The list is returned as plain text and split later, when captures can no longer be
        // recognised. If the action is `class_$1` and the client supplied `a,permit`, it would gain
        // the item `permit`. So captures with separators must be refused here.
        if let Some(value) = text.values().find(|it| it.text.contains(LIST_SEPARATORS)) {
            return Err(BadAction::Misfit(Misfit::new(value.text, "the name of an acl")));
        }
        let text = text.shown();
        for (name, argument) in list_items(text) {
            if takes_dns_list(name) && dns_list(argument).is_none() {
                return Err(BadAction::DnsList(argument.to_owned()));
            }
        }
        Ok(Self::Restrictions(text))
    }

    /// Whether the action may accept mail that is then delivered.
    pub(crate) fn may_accept(self) -> bool {
        match self {
            Self::Restrictions(list) => item_names(list).any(item_may_accept),
            action => action == Self::Permit,
        }
    }
}

impl<'a> Effect<'a> {
    /// Returns `None` if the keyword, which is in upper case, is that of another action.
    pub(super) fn parse(keyword: &str, rest: Span<'a>) -> Result<Option<Self>, BadAction> {
        let text = rest.shown().trim();
        Ok(Some(match keyword {
            "DISCARD" => Self::Discard(text),
            "HOLD" => Self::Hold(text),
            "REDIRECT" => Self::Redirect(qualified_address(rest)?),
            "BCC" => Self::Bcc(qualified_address(rest)?),
            // Without an argument, the word is the name of an ACL, as it was before labels existed.
            "LABEL" if !rest.is_empty() => {
                // Captures are refused, because they would let the client choose the label.
                let name = rest.written().ok_or_else(|| BadLabel(text.to_owned()))?;
                Self::Label(label::name(name)?)
            }
            "WARN" | "INFO" => Self::Log(text),
            _ => return Ok(None),
        }))
    }
}

impl<'a> RefusalText<'a> {
    /// Splits off the enhanced status code, if the text begins with one.
    pub(super) fn parse(text: Span<'a>) -> Self {
        // In `REJECT $1`, the capture is the whole text, and may bring its own status code, as it
        // could in release 0.5.0. Converting it to a string and back marks it as written. In
        // `REJECT $1 is unknown`, the capture is only a word of the administrator's sentence. There
        // `written_start` is empty, so even `5.1.1` is not taken for a status code.
        let text = if text.has_only_values() { text.shown().trim().into() } else { text };
        let (word, rest) = first_word(text);
        if let Some(status) = Enhanced::parse(word)
            && !text.written_start().is_empty()
        {
            return Self { status: Some(status), text: rest.shown().trim() };
        }
        Self { status: None, text: text.shown().trim() }
    }

    /// Returns the text, or `default` if there is none.
    pub(crate) const fn or(self, default: &'a str) -> &'a str {
        if self.text.is_empty() { default } else { self.text }
    }
}

impl<'a> Field<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, BadAction> {
        if let Some((name, value)) = text.split_once(':') {
            let name = name.trim_end();
            if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Ok(Self { name, value });
            }
        }
        Err(BadAction::Field(text.to_owned()))
    }
}

/// Returns the label that an action sets.
pub(crate) fn label_of(action: &str) -> Option<&str> {
    let (word, rest) = first_word(action.trim().into());
    if word.eq_ignore_ascii_case("LABEL") { label::name(rest.shown()).ok() } else { None }
}

/// Whether a list item may accept. A name that is not a built-in restriction stands for an ACL,
/// which is assumed to be able to.
fn item_may_accept(name: &str) -> bool {
    use Restriction::{Permit, PermitAuthenticated};
    matches!(Restriction::named(name), None | Some(Permit | PermitAuthenticated))
}

fn is_number(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses a reply code of the form `4xx` or `5xx`.
fn refusal_code(word: &str) -> Option<u16> {
    let code: u16 = word.parse().ok()?;
    if word.len() == 3 && (400..600).contains(&code) { Some(code) } else { None }
}

fn qualified_address(text: Span<'_>) -> Result<Span<'_>, BadAction> {
    match AddrSpec::new(text.shown()).parts() {
        Some(_) => Ok(text),
        None => Err(BadAction::Address(text.shown().to_owned())),
    }
}

/// Trims an action, and treats it as written text if it consists only of captures.
///
/// An administrator who writes just `$1` means the captured text to be the action, such as
/// `REJECT spam`. A span does not split within a capture, so the keyword could not otherwise be
/// separated from its argument. A captured `LABEL name` is left as it is, and so fails to parse:
/// routers select mail by its label, which a client must not choose.
pub(super) fn whole_action(text: Span<'_>) -> Span<'_> {
    let text = text.trim();
    let whole = Span::from(text.shown().trim());
    let (keyword, _) = first_word(whole);
    let is_label = keyword.eq_ignore_ascii_case("LABEL");
    if text.has_only_values() && !is_label { whole } else { text }
}

/// Splits off the first word, and the blanks after it.
pub(super) fn first_word(text: Span<'_>) -> (&str, Span<'_>) {
    let (word, rest) = text.split_once(&[' ', '\t']).unwrap_or_else(|| (text, Span::default()));
    (word.shown(), rest.trim())
}

pub(crate) const LIST_SEPARATORS: [char; 3] = [',', ' ', '\t'];

/// Splits a list whose items are separated by commas or blanks. Each name comes with its argument,
/// which is empty unless it is a restriction that takes one.
///
/// For example, `reject_rbl_client bl.example, permit` yields `("reject_rbl_client", "bl.example")`
/// and `("permit", "")`.
pub(crate) fn list_items(list: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut words = list.split(LIST_SEPARATORS).filter(|name| !name.is_empty());
    std::iter::from_fn(move || {
        let name = words.next()?;
        let argument = if takes_dns_list(name) { words.next() } else { None };
        Some((name, argument.unwrap_or_default()))
    })
}

/// Returns the names of [`list_items`].
pub(crate) fn item_names(list: &str) -> impl Iterator<Item = &str> {
    list_items(list).map(|(name, _)| name)
}

fn takes_dns_list(name: &str) -> bool {
    matches!(Restriction::named(name), Some(Restriction::Listed(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_are_read_as_postfix_reads_them() {
        let wording = |status, text| RefusalText { status: Enhanced::parse(status), text };
        for (text, expected) in [
            ("ok, really", Action::Restrictions("ok, really")),
            ("Ok because", Action::Permit),
            ("1700000000", Action::Permit),
            ("reject", Action::Reject(wording("", ""))),
            ("REJECT\t5.1.1  Who?", Action::Reject(wording("5.1.1", "Who?"))),
            ("REJECT 550 Who?", Action::Reject(wording("", "550 Who?"))),
            ("500 No", Action::Reply(500, wording("", "No"))),
            ("450 4.7.1", Action::Reply(450, wording("4.7.1", ""))),
            ("250 Fine", Action::Restrictions("250 Fine")),
            ("HOLD a b", Action::Effect(Effect::Hold("a b"))),
            ("PREPEND X-A : b:c", Action::Prepend(Field { name: "X-A", value: " b:c" })),
        ] {
            assert_eq!(Action::parse(text), Ok(expected), "{text}");
        }
        for bad in [" ", "BCC me", "REDIRECT", "PREPEND no field", "PREPEND a b: c", "FILTER a:b"] {
            assert!(Action::parse(bad).is_err(), "{bad}");
        }
    }
}
