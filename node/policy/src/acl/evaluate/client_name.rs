//! Decides about a client whose name the DNS cannot give at the moment.
//!
//! Such a client must neither pass a rule that refuses its name, nor be refused for good although
//! a rule accepts it. But some senders never repair their reverse DNS, so mail is deferred only if
//! the name could change the verdict.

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
        self.checking.needs_name = true;
        let is_harmless = |step| matches!(step, &Step::Test(_) | &Step::Log(_) | &Step::Control(_));
        // A later rule may accept the client too, and then its name does not matter.
        let only_accepts = rule.verb == Verb::Accept && rule.steps.iter().all(is_harmless);
        (!only_accepts).then(|| self.defer_for_name())
    }

    pub(super) fn defer_for_name(&mut self) -> Verdict {
        self.reason = Some(NAME_UNAVAILABLE.to_owned());
        self.codes = Codes::of(DIRECTORY);
        Verdict::Defer(self.refuse(None, Class::Later))
    }
}
