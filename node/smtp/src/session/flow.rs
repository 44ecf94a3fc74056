//! Records what the replies of a session say about whether mail flows.

use ppsw_mail::AddrSpec;
use ppsw_observe::flow::{Evidence, Failure};
use ppsw_policy::{Role, Unverified, transaction::Driver as _};
use ppsw_proto::control::FlowStep;

use super::Session;
use crate::events::Rejection;

/// The subjects of enhanced status codes (RFC 3463 §2).
const MAILBOX: u16 = 2;
const MAIL_SYSTEM: u16 = 3;

impl Session {
    pub(super) fn record_acceptance(&self) {
        if let Some(source) = self.source() {
            self.front.activity.flow.succeeded(
                FlowStep::Accept,
                source,
                self.front.clock.instant(),
            );
        }
    }

    pub(super) fn record_refusal(&self, rejection: &Rejection<'_>) {
        let Some(source) = self.source() else { return };
        let mut failure = Failure::from(self.evidence(rejection));
        if !matches!(failure.evidence, Evidence::Nothing) {
            failure.detail = rejection.reply.codes();
            if let Some(rule) = rejection.reply.rule().filter(|rule| rule.line > 0) {
                failure.detail += &format!(" by line {} of the policy", rule.line);
            }
        }
        self.front.activity.flow.failed(
            FlowStep::Accept,
            source,
            failure,
            self.front.clock.instant(),
        );
    }

    /// Names the clients of this personality. Mail that returns from a content filter was accepted long ago.
    fn source(&self) -> Option<&'static str> {
        let personality = &self.dialogue.personality;
        match personality.role {
            _ if personality.is_reinjection => None,
            Role::Mx => Some("the Internet"),
            Role::Smarthost => Some("our hosts"),
            Role::Submission => Some("our users"),
            Role::Other => Some(""),
        }
    }

    fn evidence<'a>(&self, rejection: &Rejection<'a>) -> Evidence<'a> {
        let reply = rejection.reply;
        // A node that sheds a flood does so without a rule, before it knows a sender.
        let is_shed = rejection.sender.is_none() && reply.rule().is_none();
        if reply.code() >= 500 || is_shed {
            return Evidence::Nothing;
        }
        let subject = reply.status().map(|status| status.subject_and_detail().0);
        match (self.dialogue.connection.unverified, rejection.recipient) {
            // The version before the last push would have accepted it.
            (_, Some(recipient)) if reply.is_softened() => Evidence::About(recipient),
            // The sender's own server may have chosen the code.
            (Some(Unverified::Sender), _) => Evidence::Nothing,
            (Some(Unverified::Recipient), Some(recipient)) => {
                let is_ours = self.policy().knows_domain(AddrSpec::new(recipient).domain());
                if is_ours && subject != Some(MAILBOX) {
                    Evidence::About(recipient)
                } else {
                    Evidence::Nothing
                }
            }
            _ if subject == Some(MAIL_SYSTEM) && !reply.is_softened() => Evidence::Ours,
            _ => Evidence::Nothing,
        }
    }
}
