//! Takes notes for an [`Explanation`](super::super::Explanation). This never changes a decision.

use std::net::IpAddr;

use ppsw_mail::AddrSpec;

use super::{
    super::{
        condition::{Condition, Verify},
        explanation::{AskedCondition, Notes, TriedRule},
        rule::{Control, Rule, Step, Test},
    },
    Evaluation, Truth,
};
use crate::{
    acl::{connection::Service, decision::Verdict},
    language::{
        list::{List, Subject},
        template::bounded,
    },
};

impl Evaluation<'_> {
    /// Begins notes for the next rule or condition. Returns the notes of the enclosing one, which
    /// the caller passes to `note_rule` or `note_condition`.
    pub(super) fn begin_note(&mut self) -> Option<Notes> {
        self.notes.as_mut().map(std::mem::take)
    }

    pub(super) fn note_rule(
        &mut self,
        eval_context: Option<Notes>,
        rule: &Rule,
        verdict: Option<&Verdict>,
    ) {
        let Some(mut eval_context) = eval_context else { return };
        let inner = self.notes.take().unwrap_or_default();
        eval_context.rules.push(TriedRule {
            place: rule.place.clone(),
            conditions: inner.conditions,
            effects: inner.effects,
            verdict: verdict.map(Verdict::name),
        });
        self.notes = Some(eval_context);
    }

    pub(super) fn note_condition(
        &mut self,
        eval_context: Option<Notes>,
        test: &Test,
        truth: Truth,
    ) {
        let Some(mut eval_context) = eval_context else { return };
        let inner = self.notes.take().unwrap_or_default();
        let answer = match truth {
            Truth::Yes => "yes",
            Truth::No => "no",
            Truth::Later | Truth::NeedsName => "later",
        };
        eval_context.conditions.push(AskedCondition {
            text: test.text.clone(),
            answer,
            why: bounded(&self.why(&test.condition)),
            conditions: inner.conditions,
            rules: inner.rules,
        });
        self.notes = Some(eval_context);
    }

    pub(super) fn note_effect(&mut self, step: &Step) {
        if self.notes.is_none() {
            return;
        }
        let effect = match step {
            Step::Test(_) | Step::Endpass => return,
            Step::Set(name, value) => format!("set {name} to {:?}", value.fill_reply(self)),
            Step::LockUser(reason) => format!("lock the user: {:?}", reason.fill_reply(self)),
            Step::Log(text) => format!("log {:?}", text.fill_reply(self)),
            Step::Delay(delay) => format!("delay {}", delay.fill_reply(self)),
            Step::AddHeader(name, value) => format!("add {name}: {}", value.fill_reply(self)),
            Step::RemoveHeader(name) => format!("remove {name}"),
            Step::ChangeHeader(pattern) => pattern.describe(),
            Step::PrefixSubject(tag) => format!("prefix the subject with {}", tag.fill_reply(self)),
            Step::Hold(reason) => format!("hold {:?}", reason.fill_reply(self)),
            Step::Settings(text) => format!("settings {:?}", text.fill_reply(self)),
            Step::Redirect(address) => format!("redirect to {}", address.fill_reply(self)),
            Step::Control(Control::AuthenticationResults) => {
                "control authentication-results".to_owned()
            }
            Step::Control(Control::Dkim(true)) => "control dkim on".to_owned(),
            Step::Control(Control::Dkim(false)) => "control dkim off".to_owned(),
            Step::Control(Control::Rewrite(set)) => {
                format!("control client-rewriting {:?}", set.name())
            }
            Step::Control(Control::Strict(_)) => "control strict".to_owned(),
            Step::Control(Control::EnforceSyncOff) => "control enforce-sync off".to_owned(),
            Step::Control(Control::PipeliningOff) => "control pipelining off".to_owned(),
            Step::Control(Control::Submission { .. }) => "control submission".to_owned(),
        };
        if let Some(notes) = &mut self.notes {
            notes.effects.push(effect);
        }
    }

    /// Describes the facts behind the result of a condition.
    fn why(&self, condition: &Condition) -> String {
        let connection = &*self.connection;
        let client = connection.client.ip().to_canonical();
        let helo = connection.helo.as_deref().unwrap_or("");
        let reason = || self.reason.clone().unwrap_or_default().replace('\n', " | ");
        match condition {
            Condition::Hosts(list) => {
                let name = connection.client_name.as_deref();
                let server = Some(connection.server.ip());
                let missing =
                    if connection.is_name_unavailable { "DNS failure" } else { "no name" };
                let shown = format!("{client} ({})", name.unwrap_or(missing));
                self.place_in(list, Subject::Host(connection.client.ip(), name, server), &shown)
            }
            Condition::Senders(list) => {
                let sender = &self.transaction.sender;
                self.place_in(list, Subject::Address(sender), &format!("<{sender}>"))
            }
            Condition::SenderDomains(list) => {
                let domain = AddrSpec::new(&self.transaction.sender).domain();
                self.place_in(list, Subject::Domain(domain), domain)
            }
            Condition::Domains(list) => {
                let domain = self.recipient().unwrap_or_default().1;
                self.place_in(list, Subject::Domain(domain), domain)
            }
            Condition::LocalParts(list) => {
                let local = self.recipient().unwrap_or_default().0;
                self.place_in(list, Subject::LocalPart(local), local)
            }
            Condition::HeloDomains(list) => self.place_in(list, Subject::Domain(helo), helo),
            Condition::Service(_) => match connection.service {
                Service::Smtp => "smtp".to_owned(),
                Service::Submission => "submission".to_owned(),
                Service::Submissions => "submissions".to_owned(),
            },
            Condition::Authenticated(_) => match &connection.authenticated {
                Some(user) => format!("the user is {user}"),
                None => "nobody authenticated".to_owned(),
            },
            Condition::Authors(list) => {
                let authors = self.transaction.authors.addresses().iter();
                let places = authors.map(|one| self.place_in(list, Subject::Address(one), one));
                places.collect::<Vec<_>>().join("; ")
            }
            Condition::Encrypted => connection.tls.clone().unwrap_or_else(|| "in clear".to_owned()),
            Condition::Certificate(list) => match connection.verified_certificate() {
                Some(own) => {
                    let holder = own.names.iter().find_map(|name| {
                        let decider = list.decider(Subject::Domain(name), &self.world())?;
                        Some(format!("{name}: {decider}"))
                    });
                    holder.unwrap_or_else(|| format!("{} match no item", own.names.join(" ")))
                }
                None => self.certificate_shown(),
            },
            Condition::Verify(Verify::Certificate, _) => self.certificate_shown(),
            Condition::QueueOver(_) => {
                let untried = connection.queue_length.unwrap_or(0);
                format!("{untried} waited for their first attempt when it was first asked")
            }
            Condition::LoadOver(_) => match self.context.facts.load() {
                Some(load) => format!("the load is {}.{:02}", load / 100, load % 100),
                None => "the load is not known".to_owned(),
            },
            Condition::SizeOver(_) => match (self.transaction.size, self.transaction.size_declared)
            {
                (Some(size), _) => format!("the message has {size} bytes"),
                (None, Some(size)) => format!("{size} bytes are announced"),
                (None, None) => "no size is announced".to_owned(),
            },
            Condition::RecipientsOver(_) => {
                format!("{} were accepted", self.transaction.recipients_accepted)
            }
            Condition::Lookup(template) => match template.fill(self) {
                Some(text) => format!("found {text:?}"),
                None => "a table has no such entry".to_owned(),
            },
            Condition::Matches(text, _) => format!("the text is {:?}", text.fill_reply(self)),
            Condition::BareRecipient => String::new(),
            Condition::DeferralPending => {
                self.checking.if_permit.as_ref().map(|reply| reply.text.clone()).unwrap_or_default()
            }
            Condition::HasLines(name) => {
                let name = name.fill(self).unwrap_or_default();
                let lines = self.acls.definitions.tables.lines(&name).map_or(0, <[String]>::len);
                format!("{name} has {lines} lines")
            }
            Condition::Variable { name, .. } => match connection.variables.get(&**name) {
                Some(value) => format!("{name} is {value:?}"),
                None => format!("{name} is not set"),
            },
            Condition::ClientParameter(name) => self.parameter_shown(client, name),
            Condition::ServerParameter(name) => {
                self.parameter_shown(connection.server.ip().to_canonical(), name)
            }
            Condition::HeloIsAddress | Condition::HeloMatches(_) => format!("the name is {helo:?}"),
            Condition::HeloEquals(template) => {
                format!("the name is {helo:?}, not {:?}", template.fill(self).unwrap_or_default())
                    .replace(&format!(", not {helo:?}"), "")
            }
            Condition::Content(_) => match &self.reason {
                Some(found) => format!("found {found:?}"),
                None => "not found".to_owned(),
            },
            Condition::Verify(Verify::Helo, _) => format!("the name is {helo:?}"),
            Condition::Verify(Verify::ReverseHost, _) => {
                connection.client_name.clone().unwrap_or_else(|| format!("{client} has no name"))
            }
            Condition::DnsLists(..) => match &self.listed {
                Some((zone, text)) if self.reason.is_some() => format!("listed at {zone}: {text}"),
                _ => "listed nowhere".to_owned(),
            },
            Condition::Verify(..)
            | Condition::Acl(_)
            | Condition::AuthorIsUser
            | Condition::SenderIsUser
            | Condition::RateOver(..)
            | Condition::Reputation(_)
            | Condition::Greylist(_)
            | Condition::Checked(..) => reason(),
            Condition::Passes(_) | Condition::Malware(_) | Condition::ScoreOver(..) => {
                self.filter_results.clone()
            }
            Condition::Any(_) | Condition::All(_) => String::new(),
        }
    }

    /// Describes the item of a list that matched.
    fn place_in(&self, list: &List, subject: Subject<'_>, shown: &str) -> String {
        match list.decider(subject, &self.world()) {
            Some(item) => format!("{shown}: {item}"),
            None => format!("{shown} matches no item"),
        }
    }

    fn certificate_shown(&self) -> String {
        let connection = &*self.connection;
        let (client, name) = (connection.client.ip(), connection.client_name.as_deref());
        match &connection.certificate {
            Some(own) => match &own.refused {
                Some(why) => format!("{}: {why}", own.subject),
                None => own.subject.clone(),
            },
            None if connection.tls.is_none() => "in clear".to_owned(),
            None if self.acls.definitions.asks_certificate(client, name) => {
                "none was shown".to_owned()
            }
            None => "not asked for: the client is not in tls_try_verify_hosts".to_owned(),
        }
    }

    fn parameter_shown(&self, address: IpAddr, name: &str) -> String {
        match self.acls.definitions.personalities.parameter(address, name) {
            Some(value) => format!("{address} has {name}={value}"),
            None => format!("{address} has no {name}"),
        }
    }
}
