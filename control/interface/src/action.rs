//! Verbs that operators apply to queued messages.

use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use tonic::Status;

use super::filter::Cause;
use crate::limits;

/// A local part of 64 bytes, `@`, and a domain of 255 bytes (RFC 5321 section 4.5.3.1).
const ADDRESS_BYTES_MAX: usize = 320;

/// Longest explanation that the author of a rejected post sees.
const EXPLANATION_CHARS_MAX: usize = 2_000;

/// How much of an invalid address is quoted in an error.
const QUOTED_CHARS_MAX: usize = 80;

/// A verb of `ppswctl queue`, and who wants it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueAction {
    pub verb: Verb,
    /// Name in the operator's certificate.
    pub by: String,
    /// The reason for the audit trail. It is optional for verbs that can be undone.
    pub reason: String,
}

/// The verbs that change messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Makes members due now. Held ones stay on hold.
    Retry,
    /// Holds members until an operator releases them.
    Hold,
    /// Releases held members and makes them due now. It also ends a quarantine of the message.
    Release,
    /// Like [`Self::Release`], but if an operator holds quarantined mail, it returns to the quarantine.
    ReleaseOneHold,
    /// Like [`Self::Release`], but leaves a message alone if an operator has held it.
    ReleaseQuarantined,
    /// Sends recipients a copy of a message that is held as spam. It stays held for the others.
    ReleaseCopy,
    /// Like [`Self::ReleaseCopy`], but for a recipient whose address has since changed to `to`.
    ReleaseCopyTo { to: String },
    /// Gives up recipients and notifies the sender.
    Bounce,
    /// Gives up recipients without a notification.
    Drop,
    /// Like [`Self::Drop`], but leaves a message alone if an operator has held it.
    DropQuarantined,
    /// Replaces recipients by another address, which is due at the same time.
    Redirect { to: String },
    /// Bounces a post that waits for a moderator, who may explain why.
    Reject { explanation: String },
    /// Bounces a message that has been held for too long.
    Expire,
    /// Drops spam that has been held for too long. Its sender is probably forged.
    ExpireSilently,
}

impl QueueAction {
    /// Checks the request of an operator.
    ///
    /// # Errors
    /// The request is invalid. The status names the expected form.
    pub fn new(request: &pb::OperateRequest) -> Result<Self, Status> {
        let pb::OperateRequest { filter, reason, to, by, all, .. } = request;
        let cause = filter.as_ref().and_then(|it| it.cause.as_deref()?.parse().ok());
        let verb = match request.verb() {
            pb::QueueVerb::Retry => Verb::Retry,
            pb::QueueVerb::Hold => Verb::Hold,
            pb::QueueVerb::Release if request.only_quarantined => Verb::ReleaseQuarantined,
            pb::QueueVerb::Release if cause == Some(Cause::Held) => Verb::ReleaseOneHold,
            pb::QueueVerb::Release => Verb::Release,
            pb::QueueVerb::ReleaseCopy if to.is_empty() => Verb::ReleaseCopy,
            pb::QueueVerb::ReleaseCopy => Verb::ReleaseCopyTo { to: checked_address(to)? },
            pb::QueueVerb::Bounce => match &request.rejection {
                Some(text) => {
                    Verb::Reject { explanation: text.chars().take(EXPLANATION_CHARS_MAX).collect() }
                }
                None => Verb::Bounce,
            },
            pb::QueueVerb::Drop if request.only_quarantined => Verb::DropQuarantined,
            pb::QueueVerb::Drop => Verb::Drop,
            pb::QueueVerb::Redirect => Verb::Redirect { to: checked_address(to)? },
            pb::QueueVerb::Unspecified => {
                return Err(Status::invalid_argument("expected a verb that this node knows"));
            }
        };
        // Changes of recipients cannot be undone.
        if verb.is_about_recipients() && reason.trim().is_empty() {
            return Err(Status::invalid_argument("expected a --reason, for the audit trail"));
        }
        if reason.len() > limits::REASON_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "expected a --reason of at most {} bytes",
                limits::REASON_BYTES_MAX
            )));
        }
        check_selection(filter.as_ref(), *all)?;
        Ok(Self { verb, by: by.clone(), reason: reason.trim().to_owned() })
    }
}

impl Verb {
    /// Returns the verb in the past tense, for the mail log.
    #[must_use]
    pub const fn past(&self) -> &'static str {
        match self {
            Self::Retry => "retried",
            Self::Hold => "held",
            Self::Release
            | Self::ReleaseOneHold
            | Self::ReleaseQuarantined
            | Self::ReleaseCopy
            | Self::ReleaseCopyTo { .. } => "released",
            Self::Bounce | Self::Reject { .. } | Self::Expire => "bounced",
            Self::Drop | Self::DropQuarantined | Self::ExpireSilently => "dropped",
            Self::Redirect { .. } => "redirected",
        }
    }

    /// Returns the verb for the wire, and the new address if it has one.
    #[must_use]
    pub fn to_proto(&self) -> (pb::QueueVerb, String) {
        let verb = match self {
            Self::Retry => pb::QueueVerb::Retry,
            Self::Hold => pb::QueueVerb::Hold,
            Self::Release | Self::ReleaseOneHold | Self::ReleaseQuarantined => {
                pb::QueueVerb::Release
            }
            Self::ReleaseCopy => pb::QueueVerb::ReleaseCopy,
            Self::ReleaseCopyTo { to } => return (pb::QueueVerb::ReleaseCopy, to.clone()),
            Self::Bounce | Self::Reject { .. } | Self::Expire => pb::QueueVerb::Bounce,
            Self::Drop | Self::DropQuarantined | Self::ExpireSilently => pb::QueueVerb::Drop,
            Self::Redirect { to } => return (pb::QueueVerb::Redirect, to.clone()),
        };
        (verb, String::new())
    }

    /// Whether the verb removes or replaces recipients, which cannot be undone.
    #[must_use]
    pub const fn is_about_recipients(&self) -> bool {
        !matches!(self, Self::Hold) && !self.makes_due()
    }

    /// Whether the verb only has mail tried now.
    #[must_use]
    pub const fn makes_due(&self) -> bool {
        matches!(
            self,
            Self::Retry | Self::Release | Self::ReleaseOneHold | Self::ReleaseQuarantined
        )
    }

    /// Whether users, moderators and the help desk use the verb, so that it yields to an operator's hold.
    #[must_use]
    pub const fn is_only_for_quarantine(&self) -> bool {
        matches!(
            self,
            Self::ReleaseQuarantined
                | Self::DropQuarantined
                | Self::ReleaseCopy
                | Self::ReleaseCopyTo { .. }
                | Self::Reject { .. }
        )
    }

    /// Returns the address to which the verb sends mail instead of its recipients.
    #[must_use]
    pub fn new_address(&self) -> Option<&str> {
        match self {
            Self::Redirect { to } | Self::ReleaseCopyTo { to } => Some(to),
            _ => None,
        }
    }
}

/// Refuses a filter that selects every message, unless the operator has given `--all`.
fn check_selection(filter: Option<&pb::QueueFilter>, all: bool) -> Result<(), Status> {
    if filter.is_none_or(has_no_conditions) && !all {
        return Err(Status::invalid_argument(
            "expected ids or conditions; for every message in the queue, --all",
        ));
    }
    Ok(())
}

fn has_no_conditions(filter: &pb::QueueFilter) -> bool {
    // Two fields do not count as conditions: an age of 0 ms, which every message exceeds, and
    // `received_until_ms`, which only excludes mail that arrived after the operator saw the count.
    let older_than_ms = filter.older_than_ms.filter(|ms| *ms > 0);
    let conditions = pb::QueueFilter { older_than_ms, received_until_ms: None, ..filter.clone() };
    conditions == pb::QueueFilter::default()
}

/// Checks that a text can be the address of a recipient.
fn checked_address(text: &str) -> Result<String, Status> {
    if let Some((local, domain)) = AddrSpec::new(text).parts()
        && !local.is_empty()
        && !domain.is_empty()
        && text.len() <= ADDRESS_BYTES_MAX
        && !text.chars().any(|c| c.is_control() || c.is_whitespace() || "<>,".contains(c))
    {
        return Ok(text.to_owned());
    }

    let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
    Err(Status::invalid_argument(format!(
        "expected --to with an address like someone@example.org, not `{quoted}`"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(verb: pb::QueueVerb) -> pb::OperateRequest {
        let filter = pb::QueueFilter { sender: Some("a@b".to_owned()), ..Default::default() };
        pb::OperateRequest {
            filter: Some(filter),
            verb: verb.into(),
            reason: " spam ".to_owned(),
            to: "x@y.example".to_owned(),
            by: "anna".to_owned(),
            ..pb::OperateRequest::default()
        }
    }

    #[test]
    fn irreversible_verbs_need_a_reason() {
        use pb::QueueVerb as V;
        for verb in [V::Retry, V::Hold, V::Release, V::Bounce, V::Drop, V::Redirect] {
            let wanted = QueueAction::new(&request(verb)).unwrap();
            assert_eq!((wanted.by.as_str(), wanted.reason.as_str()), ("anna", "spam"));
            let without = pb::OperateRequest { reason: " ".to_owned(), ..request(verb) };
            assert_eq!(QueueAction::new(&without).is_err(), wanted.verb.is_about_recipients());
        }
        let long = pb::OperateRequest { reason: "x".repeat(501), ..request(V::Hold) };
        assert!(QueueAction::new(&long).is_err());
        assert!(QueueAction::new(&request(V::Unspecified)).is_err());
    }

    #[test]
    fn all_messages_need_an_explicit_request() {
        let all = |all| pb::OperateRequest {
            filter: Some(pb::QueueFilter::default()),
            all,
            ..request(pb::QueueVerb::Hold)
        };
        assert!(QueueAction::new(&all(true)).is_ok());
        assert!(QueueAction::new(&all(false)).unwrap_err().message().contains("--all"));
        let old = pb::QueueFilter { older_than_ms: Some(0), ..Default::default() };
        let old = pb::OperateRequest { filter: Some(old), ..all(false) };
        assert!(QueueAction::new(&old).unwrap_err().message().contains("--all"));
    }

    #[test]
    fn redirections_need_a_valid_address() {
        let to = |to: &str| {
            let request = request(pb::QueueVerb::Redirect);
            QueueAction::new(&pb::OperateRequest { to: to.to_owned(), ..request })
        };
        let verb = Verb::Redirect { to: "a@b.example".to_owned() };
        assert_eq!(to("a@b.example").unwrap().verb, verb);
        for bad in ["", "a", "@b", "a@", "a b@c", "a@b\r\n", "<a@b>", &"a@b".repeat(200)] {
            assert!(to(bad).unwrap_err().message().contains("expected --to"), "{bad}");
        }
    }
}
