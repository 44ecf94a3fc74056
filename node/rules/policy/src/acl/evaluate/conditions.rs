//! Evaluates conditions, and explains their results.
//!
//! `evaluate_condition` handles the conditions that ask a service, count something or call other
//! rules. It passes the rest to `evaluate_simple_condition`, which the search for open relays also
//! uses. The methods from `explain_condition` onwards only describe results.

use std::net::IpAddr;

use ppsw_mail::{AddrSpec, smtp::codes::Codes};

use super::{Evaluation, Truth};
use crate::{
    acl::{
        condition::{Condition, ListSubject, Verify},
        connection::Service,
        rule::Test,
    },
    language::{
        list::{List, Matcher, Subject},
        slots::TableName,
        template::{Placeholder, found},
    },
    tables::Misses,
};

impl Evaluation<'_> {
    /// Evaluates any condition. Besides returning the result, it may set `self.reason` and
    /// `self.codes`, from which the reply is built if the rule refuses.
    pub(super) async fn evaluate_condition(&mut self, condition: &Condition) -> Truth {
        if self.context.is_simulation
            && let Some(truth) = simulated_truth(condition)
        {
            return truth;
        }
        match condition {
            // The first three arms apply if the DNS lookup of the client's name has failed, so that
            // the client may have a name that we do not know. They cover the ways to read that
            // name: a list of hosts, `{client_name}`, and a variable that depends on it. They can
            // return `NeedsName` instead of yes or no.
            Condition::InList(ListSubject::Client, list) if self.lacks_client_name() => {
                Box::pin(self.hosts_without_name(list)).await
            }
            Condition::Lookup(text) | Condition::HasLines(text) | Condition::Matches(text, _)
                if self.lacks_client_name() && text.uses(Placeholder::ClientName) =>
            {
                Box::pin(self.text_without_name(condition)).await
            }
            Condition::Variable { name, .. }
                if self.lacks_client_name()
                    && self.connection.variables_without_name.contains(name) =>
            {
                Box::pin(self.text_without_name(condition)).await
            }

            // Boxed, so that this rare case does not enlarge the future of every condition.
            Condition::AuthorIsUser { on_behalf } => {
                Box::pin(self.author_is_user(*on_behalf)).await
            }
            Condition::SenderIsUser => Box::pin(self.sender_is_user()).await,
            Condition::Any(tests) => self.evaluate_group(tests, Truth::Yes).await,
            Condition::All(tests) => self.evaluate_group(tests, Truth::No).await,
            Condition::Acl(index) => self.evaluate_acl_call(*index).await,
            Condition::Verify(verify, callout) => {
                let verified = self.verify(*verify, callout.as_ref()).await;
                self.codes = self
                    .codes_of(*verify, callout.is_some(), verified.truth, verified.by_host)
                    .await;
                verified.truth
            }
            Condition::DnsLists(lists, threshold) => {
                let truth = self.dns_lists(lists, *threshold).await;
                // A hit has replaced `self.reason`, so any codes that an earlier condition has left
                // no longer belong to it.
                if truth == Truth::Yes {
                    self.codes = Codes::default();
                }
                truth
            }
            Condition::QueueOver(limit) => {
                let facts = &self.context.facts;
                let waiting =
                    self.connection.queue_length.get_or_insert_with(|| facts.queue_length());
                Truth::of(*waiting > *limit)
            }
            Condition::RateOver(rate, key) => self.rate_over(*rate, key).await,
            Condition::Reputation(words) => {
                let (reputation, why) = self.reputation();
                self.reason = Some(why);
                Truth::of(words.contains(&reputation.word()))
            }
            Condition::Greylist(time) => self.greylist(*time),
            Condition::Checked(check, words) => self.evaluate_check(*check, words).await,
            Condition::Content(content) => self.content_matches(content),
            Condition::Passes(filters) => self.passes_filters(filters).await,
            Condition::Malware(filters) => {
                self.any_filter_has(filters, |filter_result| filter_result.found_malware).await
            }
            Condition::ScoreOver(limit, filters) => self.evaluate_score_over(limit, filters).await,
            Condition::InList(..)
            | Condition::Service(_)
            | Condition::Encrypted
            | Condition::LoadOver(_)
            | Condition::SizeOver(_)
            | Condition::RecipientsOver(_)
            | Condition::Lookup(_)
            | Condition::HasLines(_)
            | Condition::Variable { .. }
            | Condition::ClientParameter(_)
            | Condition::ServerParameter(_)
            | Condition::HeloIsAddress
            | Condition::HeloEquals(_)
            | Condition::Matches(..)
            | Condition::BareRecipient
            | Condition::DeferralPending => Truth::of(self.evaluate_simple_condition(condition)),
        }
    }

    /// Evaluates conditions until one has the result `decisive`, which is `Yes` for the group
    /// `any` and `No` for `all`. A temporary failure or a discard also ends the group.
    async fn evaluate_group(&mut self, tests: &[Test], decisive: Truth) -> Truth {
        let mut result = decisive.negated();
        let mut earlier_misses = Misses::default();
        for test in tests {
            let (truth, misses) = self.watched_test(test).await;
            // A later member may still decide the group without an awaited table.
            if misses.unknown().is_some() && !self.check_state.discards {
                earlier_misses.add(misses);
                continue;
            }
            if truth == decisive {
                misses.pass_on();
                return truth;
            }
            earlier_misses.add(misses);
            if truth == Truth::Later || self.check_state.discards {
                result = truth;
                break;
            }
            // A later member can still decide the group without the client's name: `any` holds if
            // one member does, whatever this one would have given.
            if truth == Truth::NeedsName {
                result = truth;
            }
        }
        earlier_misses.pass_on();
        result
    }

    /// Evaluates a condition that needs no network request and has no side effects.
    pub(in crate::acl) fn evaluate_simple_condition(&self, condition: &Condition) -> bool {
        let connection = &*self.connection;
        let helo = connection.helo.as_deref().unwrap_or("");
        match condition {
            Condition::InList(list_subject, list) => {
                self.any_subject(*list_subject, |subject| self.is_in_list(list, subject))
            }
            Condition::Service(services) => services.contains(&connection.service),
            Condition::Encrypted => connection.tls.is_some(),
            Condition::LoadOver(limit) => {
                self.context.facts.load().is_some_and(|load| load > *limit)
            }
            Condition::SizeOver(limit) => {
                let size = self.transaction.size.or(self.transaction.size_declared);
                size.is_some_and(|size| size > *limit)
            }
            Condition::RecipientsOver(limit) => {
                self.transaction.recipients_accepted as u64 > *limit
            }
            Condition::Lookup(template) => {
                self.acls.definitions.look_up(template, self).is_some_and(|text| found(&text))
            }
            Condition::HasLines(name) => {
                let Some(TableName(name)) = name.value_as(self) else { return false };
                self.acls.definitions.tables.lines(&name).is_some_and(|lines| !lines.is_empty())
            }
            Condition::Variable { name, value, .. } => {
                let current_value = connection.variables.get(name).unwrap_or_default();
                match value {
                    Some(value) => value.fill_reply(self) == current_value,
                    None => !current_value.is_empty(),
                }
            }
            Condition::ClientParameter(name) => self.address_has_flag(connection.client.ip(), name),
            Condition::ServerParameter(name) => self.address_has_flag(connection.server.ip(), name),
            Condition::HeloIsAddress => helo.parse::<IpAddr>().is_ok(),
            Condition::HeloEquals(template) => {
                let Some(text) = template.fill(self) else { return false };
                !text.is_empty() && text.eq_ignore_ascii_case(helo)
            }
            Condition::Matches(text, regex) => text.fill(self).is_some_and(|t| regex.is_match(&t)),
            Condition::BareRecipient => self.transaction.recipient_was_bare,
            Condition::DeferralPending => self.check_state.defer_if_permit.is_some(),
            // `evaluate_condition` handles these.
            Condition::Any(_)
            | Condition::All(_)
            | Condition::Acl(_)
            | Condition::AuthorIsUser { .. }
            | Condition::SenderIsUser
            | Condition::Verify(..)
            | Condition::DnsLists(..)
            | Condition::QueueOver(_)
            | Condition::RateOver(..)
            | Condition::Reputation(_)
            | Condition::Greylist(_)
            | Condition::Checked(..)
            | Condition::Content(_)
            | Condition::Passes(_)
            | Condition::Malware(_)
            | Condition::ScoreOver(..) => false,
        }
    }

    /// Calls `predicate` with each value that the session has for `list_subject`, until it returns
    /// true. There may be several values, such as the names in a certificate, or none at all.
    fn any_subject(
        &self,
        list_subject: ListSubject,
        mut predicate: impl FnMut(Subject<'_>) -> bool,
    ) -> bool {
        let connection = &*self.connection;
        let sender = &self.transaction.sender;
        match list_subject {
            ListSubject::Client => predicate(self.client_subject()),
            ListSubject::Helo => {
                predicate(Subject::Domain(connection.helo.as_deref().unwrap_or("")))
            }
            ListSubject::User => {
                connection.authenticated.as_deref().map(Subject::LocalPart).is_some_and(predicate)
            }
            ListSubject::Certificate => {
                let Some(certificate) = connection.verified_certificate() else { return false };
                certificate.names.iter().any(|name| predicate(Subject::Domain(name)))
            }
            ListSubject::Sender => predicate(Subject::Address(sender)),
            ListSubject::SenderDomain => predicate(Subject::Domain(AddrSpec::new(sender).domain())),
            ListSubject::Domain => {
                self.recipient().is_some_and(|(_, domain)| predicate(Subject::Domain(domain)))
            }
            ListSubject::LocalPart => self.recipient().is_some_and(|(local, _)| {
                predicate(self.acls.definitions.recipient_subject(local))
            }),
            ListSubject::Author => {
                let mut authors = self.transaction.authors.addresses().iter();
                authors.any(|author| predicate(Subject::Address(author)))
            }
        }
    }

    /// Whether one item of a list matches.
    pub(in crate::acl) fn matches_item(
        &self,
        list_subject: ListSubject,
        matcher: &Matcher,
    ) -> bool {
        self.any_subject(list_subject, |subject| matcher.matches(subject, &self.template_context()))
    }

    /// Describes the facts behind the result of a condition.
    ///
    /// Call this directly after evaluating the condition, because it reads what that has left in
    /// fields such as `self.reason`. An empty text means that there is nothing to add.
    pub(super) fn explain_condition(&self, condition: &Condition) -> String {
        let connection = &*self.connection;
        let client = connection.client.ip().to_canonical();
        let helo = connection.helo.as_deref().unwrap_or("");
        match condition {
            Condition::InList(list_subject, list) => self.explain_list_match(*list_subject, list),
            Condition::Service(_) => match connection.service {
                Service::Smtp => "smtp".to_owned(),
                Service::Submission => "submission".to_owned(),
                Service::Submissions => "submissions".to_owned(),
            },
            Condition::Encrypted => connection.tls.clone().unwrap_or_else(|| "in clear".to_owned()),
            Condition::Verify(Verify::Certificate, _) => self.describe_certificate(),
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
            Condition::Lookup(template) => match self.acls.definitions.look_up(template, self) {
                Some(text) => format!("found {text:?}"),
                None => "a table has no such entry".to_owned(),
            },
            Condition::Matches(text, _) => format!("the text is {:?}", text.fill_reply(self)),
            Condition::BareRecipient => String::new(),
            Condition::DeferralPending => match &self.check_state.defer_if_permit {
                Some(deferral) => deferral.text.clone(),
                None => String::new(),
            },
            Condition::HasLines(name) => {
                let name = name.fill(self).unwrap_or_default();
                let lines = self.acls.definitions.tables.lines(&name).map_or(0, <[String]>::len);
                format!("{name} has {lines} lines")
            }
            Condition::Variable { name, .. } => match connection.variables.get(name) {
                Some(value) => format!("{name} is {value:?}"),
                None => format!("{name} is not set"),
            },
            Condition::ClientParameter(name) => self.describe_parameter(client, name),
            Condition::ServerParameter(name) => {
                self.describe_parameter(connection.server.ip().to_canonical(), name)
            }
            Condition::HeloIsAddress => format!("the name is {helo:?}"),
            Condition::HeloEquals(template) => {
                // The second half of the sentence is removed if both names are the same.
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
            Condition::DnsLists(..) => match &self.dns_list_hit {
                Some((zone, text)) if self.reason.is_some() => format!("listed at {zone}: {text}"),
                _ => "listed nowhere".to_owned(),
            },
            Condition::Verify(..)
            | Condition::Acl(_)
            | Condition::AuthorIsUser { .. }
            | Condition::SenderIsUser
            | Condition::RateOver(..)
            | Condition::Reputation(_)
            | Condition::Greylist(_)
            | Condition::Checked(..) => {
                self.reason.clone().unwrap_or_default().replace('\n', " | ")
            }
            Condition::Passes(_) | Condition::Malware(_) | Condition::ScoreOver(..) => {
                self.filter_results.clone()
            }
            Condition::Any(_) | Condition::All(_) => String::new(),
        }
    }

    /// Describes why a list does or does not contain a fact of the session, such as the sender.
    ///
    /// Each value gets one clause, such as `<anna@example.org> matches no item`.
    fn explain_list_match(&self, list_subject: ListSubject, list: &List) -> String {
        let connection = &*self.connection;
        if list_subject == ListSubject::User {
            return match &connection.authenticated {
                Some(user) => format!("the user is {user}"),
                None => "nobody authenticated".to_owned(),
            };
        }

        // The closure always returns false, so that every subject is described.
        let mut descriptions = Vec::new();
        self.any_subject(list_subject, |subject| {
            let shown = self.describe_list_value(list_subject, subject);
            descriptions.push(self.describe_matching_item(list, subject, &shown));
            false
        });
        if list_subject == ListSubject::Certificate && descriptions.is_empty() {
            return self.describe_certificate();
        }
        descriptions.join("; ")
    }

    /// Formats a value that was looked up in a list.
    fn describe_list_value(&self, list_subject: ListSubject, subject: Subject<'_>) -> String {
        match subject {
            Subject::Host(client, name, _) => {
                let missing =
                    if self.connection.is_name_unavailable { "DNS failure" } else { "no name" };
                format!("{} ({})", client.to_canonical(), name.unwrap_or(missing))
            }
            Subject::Address(sender) if list_subject == ListSubject::Sender => {
                format!("<{sender}>")
            }
            Subject::Address(text)
            | Subject::Domain(text)
            | Subject::LocalPart(text)
            | Subject::Subaddress(text, _) => text.to_owned(),
        }
    }

    /// Describes the item of a list that matched.
    fn describe_matching_item(&self, list: &List, subject: Subject<'_>, shown: &str) -> String {
        match list.decider(subject, &self.template_context()) {
            Some(item) => format!("{shown}: {item}"),
            None => format!("{shown} matches no item"),
        }
    }

    fn describe_certificate(&self) -> String {
        let connection = &*self.connection;
        let client = connection.client.ip();
        let name = connection.client_name.as_deref();
        match &connection.certificate {
            Some(certificate) => match &certificate.verification_error {
                Some(why) => format!("{}: {why}", certificate.subject),
                None => certificate.subject.clone(),
            },
            None if connection.tls.is_none() => "in clear".to_owned(),
            None if self.acls.definitions.asks_certificate(client, name) => {
                "none was shown".to_owned()
            }
            None => "not asked for: the client is not in tls_try_verify_hosts".to_owned(),
        }
    }

    fn describe_parameter(&self, address: IpAddr, name: &str) -> String {
        match self.acls.definitions.personalities.parameter(address, name) {
            Some(value) => format!("{address} has {name}={value}"),
            None => format!("{address} has no {name}"),
        }
    }
}

/// Returns the result that a simulation assumes for a condition, or `None` if it evaluates that as
/// usual.
///
/// A simulation asks whom the rules admit in principle, and must not count anything. It therefore
/// assumes a client that stays within all rates, has waited out greylisting, finds the queue short,
/// and gives a sender and names that pass verification.
const fn simulated_truth(condition: &Condition) -> Option<Truth> {
    match condition {
        Condition::RateOver(..) | Condition::Greylist(_) | Condition::QueueOver(_) => {
            Some(Truth::No)
        }
        Condition::Verify(Verify::Sender | Verify::Helo | Verify::ReverseHost, _) => {
            Some(Truth::Yes)
        }
        _ => None,
    }
}
