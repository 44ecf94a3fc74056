//! The routes and return paths that the mail of applications has besides those of the policy.
//!
//! An event is a message with up to two recipients: one stands for the webhook, and the other for the
//! table of suppressions. Each is retried by itself, and the commands of the queue can select it by
//! its address. No router is asked about them, so only our own events can reach a webhook.

use std::borrow::Cow;

use bytes::Bytes;
use ppsw_base::{Owner, Status};
use ppsw_mail::{AddrSpec, message::HeaderBuilder};
use ppsw_policy::{
    Configuration,
    accounts::{Application, Suppression},
    retry::RetryRule,
    return_path::{COMPLAINTS, TrackedCopy},
    route::{Destination, Protocol, RouteResult, Target},
};
use ppsw_spool::queue::QueuedMessage;

use crate::{
    attempt::plan::{Address, Delivery},
    traits::Routing,
};

/// The retry rule of events.
const EVENT_RULE: &str = "G,2h,1m,2; F,3d,1h";

#[allow(clippy::expect_used, reason = "a constant rule, which every test of events parses")]
pub(crate) fn event_retry_rule() -> RetryRule {
    EVENT_RULE.parse().expect("a constant rule")
}

/// Returns the recipient of the events that are posted to the webhook of an application.
pub fn webhook_address(application: &str) -> String {
    format!("events@{}", ppsw_base::webhook_domain(application))
}

/// Returns the recipient of the events that suppress an address.
pub fn suppressions_address(application: &str) -> String {
    format!("events@{application}.suppressions.invalid")
}

/// Whether an application has sent the message, and has had a webhook both then and now.
pub(crate) fn has_webhook(routing: &dyn Routing, message: &QueuedMessage) -> bool {
    let now = || {
        let sent = message.envelope.submission().filter(|it| it.wants_events)?;
        Application::find(routing.configuration()?.tables(), &sent.application)?.application
    };
    now().is_some_and(|application| application.has_webhook)
}

/// Divides recipients into those whose route is known, and those that go to the routers.
pub(crate) struct OwnRoutes<'a> {
    /// The targets of each recipient, if they are known. This is empty for other senders' mail.
    known: Vec<Option<Vec<Target>>>,
    pub(crate) others: Cow<'a, [u32]>,
}

impl<'a> OwnRoutes<'a> {
    pub(crate) fn of(
        configuration: &Configuration,
        message: &QueuedMessage,
        numbers: &'a [u32],
    ) -> Self {
        if message.envelope.application.is_none() {
            return Self { known: Vec::new(), others: numbers.into() };
        }
        let known = Vec::from_iter(numbers.iter().map(|it| own_route(configuration, message, *it)));
        let others = numbers.iter().zip(&known).filter(|(_, known)| known.is_none());
        Self { others: others.map(|(number, _)| *number).collect(), known }
    }

    /// Returns the targets of all recipients in their order, given those of [`Self::others`].
    pub(crate) fn merge(self, routed: Vec<Vec<Target>>) -> Vec<Vec<Target>> {
        if self.known.is_empty() {
            return routed;
        }
        let mut routed = routed.into_iter();
        self.known.into_iter().map_while(|known| known.or_else(|| routed.next())).collect()
    }
}

/// Returns the targets of a recipient if no router is to be asked about it.
fn own_route(
    configuration: &Configuration,
    message: &QueuedMessage,
    number: u32,
) -> Option<Vec<Target>> {
    let entry = message.recipients.get(number as usize)?;
    // An operator who redirects a recipient wants the new address to get the message.
    if entry.expansion.is_some() || entry.recipient.owner == Owner::Redirected {
        return None;
    }
    let address = &entry.recipient.address;
    let (result, status) = match message.envelope.submission() {
        Some(sent) => {
            let find =
                |address| Suppression::find(configuration.tables(), &sent.application, address);
            let found = find(entry.recipient.as_given()).or_else(|| find(address))?;
            let text = format!(
                "{} the address is suppressed for the application {} ({})",
                Status::SUPPRESSED,
                sent.application,
                found.origin.name()
            );
            (RouteResult::Fail(text), Some(Status::SUPPRESSED))
        }
        None => (RouteResult::Deliver(Box::new(destination_of_event(address))), None),
    };
    let address = address.clone();
    let parents = Vec::new();
    Some(vec![Target {
        address,
        copy: None,
        is_blind: false,
        parents,
        errors_to: None,
        result,
        status,
        missing_hop: None,
    }])
}

/// Each webhook is a destination of its own, so that one which hangs delays no other.
fn destination_of_event(address: &str) -> Destination {
    Destination {
        router: "events".to_owned(),
        transport: AddrSpec::new(address).domain().to_owned(),
        protocol: Protocol::Application,
        hosts: Vec::new(),
        has_fixed_route: false,
        strip_nul: false,
        tls: <_>::default(),
        client: <_>::default(),
        program: None,
    }
}

/// Returns the token of the copy for an address, and the domain of its return path, if the
/// application wants to hear of late reports about it.
pub(crate) fn tracking_token(
    routing: &dyn Routing,
    message: &QueuedMessage,
    address: &Address,
    destination: &Destination,
) -> Option<(String, String)> {
    let envelope = &message.envelope;
    let sent = envelope.submission().filter(|it| it.wants_events)?;
    let recipient = message.root_of(*address.recipients.first()?);
    let named = envelope.recipients.get(recipient as usize)?.as_given();
    let is_reported = matches!(destination.protocol, Protocol::Smtp | Protocol::Lmtp)
        && !envelope.sender.is_empty()
        && address.return_path == envelope.sender
        && !address.is_blind
        && !Target::is_key_of_copy(&address.key)
        && !sent.unnamed.iter().any(|unnamed| unnamed == named);
    if !is_reported {
        return None;
    }
    let is_for_group = !AddrSpec::new(named).is_same(&address.rcpt.address);
    let copy =
        TrackedCopy { message: message.id, recipient, is_for_group, email_id: sent.email_id };
    let configuration = routing.configuration()?;
    configuration.tracking_token(&copy).map(|(token, domain)| (token, domain.to_owned()))
}

/// Returns the fields by which a complaint about a copy finds its way back (RFC 9477).
pub(crate) fn feedback_fields(
    routing: &dyn Routing,
    message: &QueuedMessage,
    delivery: &Delivery,
) -> Option<Bytes> {
    let (token, domain) =
        tracking_token(routing, message, delivery.addresses.first()?, &delivery.destination)?;
    let mut header = HeaderBuilder::default();
    header.field("CFBL-Address", &format!("{COMPLAINTS}@{domain}; report=arf"));
    Some(header.field("CFBL-Feedback-ID", &token).finish().into())
}
