//! Decides about a client whose name the DNS cannot give at the moment.
//!
//! Such a client must neither pass a rule that refuses its name, nor be refused for good although
//! a rule accepts it. But some senders never repair their reverse DNS, so mail is deferred only if
//! the name could change the verdict.
//!
//! The rules after a skipped `accept` are speculative. They may accept or hold the message, but they
//! must not do what cannot be undone: refuse it for good, discard it or redirect it.

use ppsw_mail::smtp::codes::{Class, Codes};

use super::{Evaluation, Truth, refusal::DIRECTORY};
use crate::{
    acl::{
        decision::Verdict,
        rule::{Rule, Step, Verb},
    },
    language::list::{List, Subject},
};

const NAME_UNAVAILABLE: &str = "Your host name cannot be looked up now, please try later";

impl Evaluation<'_> {
    /// Evaluates the condition `hosts` without the name.
    pub(super) fn hosts_without_name(&self, list: &List) -> Truth {
        let client = self.connection.client.ip();
        let host = Subject::Host(client, None, Some(self.connection.server.ip()));
        list.holds_for_any_name(host, &self.world()).map_or(Truth::NeedsName, Truth::of)
    }

    /// Returns the verdict of a rule that depends on the name.
    pub(super) fn undecided(&mut self, rule: &Rule) -> Option<Verdict> {
        self.speculate();
        let is_harmless = |step| matches!(step, &Step::Test(_) | &Step::Log(_) | &Step::Control(_));
        // A later rule may accept the client too, and then its name does not matter.
        let only_accepts = rule.verb == Verb::Accept && rule.steps.iter().all(is_harmless);
        (!only_accepts).then(|| self.defer_for_name())
    }

    /// Notes that the rules from here on depend on the name.
    pub(super) const fn speculate(&mut self) {
        self.checking.needs_name = true;
        self.checking.is_speculative = true;
    }

    /// Notes that a rule has stored something for later ones, which are then as speculative as it is.
    pub(super) const fn note_stored(&mut self) {
        if self.checking.is_speculative {
            self.connection.has_speculative_state = true;
        }
    }

    /// Call this before the message is discarded or redirected. If it returns true, the command is
    /// deferred instead.
    pub(super) const fn withholds(&mut self) -> bool {
        self.checking.is_withheld |= self.checking.is_speculative;
        self.checking.is_withheld
    }

    pub(super) fn defer_for_name(&mut self) -> Verdict {
        self.reason = Some(NAME_UNAVAILABLE.to_owned());
        self.codes = Codes::of(DIRECTORY);
        Verdict::Defer(self.refuse(None, Class::Later))
    }
}
