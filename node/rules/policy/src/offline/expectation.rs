//! Compares the outcome of a test case with what it expects.

use ppsw_mail::AddrSpec;

use super::{
    simulator::{Fate, Recipient, SimulationResult},
    zone::{assumed_mx, describe, is_discarded},
};
use crate::{
    Class, Codes, Stage,
    route::{Destination, Host, RouteResult, Target},
};

/// The expected result for every recipient of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExpectedVerdict {
    Accept,
    Hold,
    Discard,
    Refuse { class: Class, codes: Codes, text: Option<String>, stage: Option<Stage> },
}

/// An expected final address. The parts that are `None` may be anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ExpectedTarget {
    pub(super) address: String,
    pub(super) bounces: bool,
    /// `HOST`, `HOST:PORT` or `DOMAIN/mx`.
    pub(super) host: Option<String>,
    pub(super) router: Option<String>,
    pub(super) transport: Option<String>,
    pub(super) sender: Option<String>,
}

/// Everything that a case expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expectation {
    pub(super) verdict: ExpectedVerdict,
    /// The complete list of final addresses. If it is empty, any deliverable addresses will do.
    pub(super) targets: Vec<ExpectedTarget>,
}

impl Expectation {
    /// Returns a sentence for each way in which an outcome differs. `given` are the recipients of
    /// the envelope.
    pub(super) fn failures(&self, given: &[String], outcome: &SimulationResult) -> Vec<String> {
        // Check the verdict first. Routing matters only for mail that is rightly accepted or held.
        let mut failures = Vec::new();
        for (address, recipient) in given.iter().zip(&outcome.recipients) {
            if !self.verdict.is_met_by(recipient) {
                let actual = describe_fate(recipient);
                failures
                    .push(format!("expected {} for {address}, but it is {actual}", self.verdict));
            }
        }
        if !failures.is_empty()
            || !matches!(self.verdict, ExpectedVerdict::Accept | ExpectedVerdict::Hold)
        {
            return failures;
        }

        failures.extend(self.targets.iter().filter_map(|wanted| wanted.failure(outcome)));
        for target in outcome.targets().filter(|target| !self.allows(target)) {
            failures.push(format!("not expected: {} {}", target.address, describe(target)));
        }
        failures
    }

    /// Whether routing may lead to this final address.
    fn allows(&self, target: &Target) -> bool {
        if self.targets.is_empty() {
            return matches!(target.result, RouteResult::Deliver(_));
        }
        is_discarded(target) || self.targets.iter().any(|wanted| wanted.has_address_of(target))
    }
}

impl ExpectedVerdict {
    fn is_met_by(&self, recipient: &Recipient) -> bool {
        match (self, &recipient.fate) {
            (Self::Refuse { class, codes, text, stage }, Fate::Refused(at, reply)) => {
                let summary = reply.summary();
                let actual_codes =
                    Codes::split(&summary).map(|(codes, _)| codes).unwrap_or_default();
                // `or` fills in the codes that the case omits, so only stated ones can differ.
                reply.code() / 100 == *class as u16
                    && codes.or(actual_codes) == actual_codes
                    && text.as_ref().is_none_or(|text| summary.contains(text))
                    && stage.is_none_or(|stage| stage == *at)
            }
            (Self::Refuse { .. }, _) | (_, Fate::Refused(..)) => false,
            (Self::Discard, _) => is_dropped(recipient),
            (Self::Accept | Self::Hold, _) => {
                !is_dropped(recipient) && recipient.held.is_some() == (*self == Self::Hold)
            }
        }
    }
}

/// Whether a rule or the routers discard the mail for a recipient.
fn is_dropped(recipient: &Recipient) -> bool {
    recipient.targets().iter().filter(|target| target.copy.is_none()).all(is_discarded)
}

impl ExpectedTarget {
    /// Describes the difference, unless this address is reached at least once in the expected way.
    fn failure(&self, outcome: &SimulationResult) -> Option<String> {
        let mut found = outcome.targets().filter(|target| self.has_address_of(target));
        let Some(first) = found.next() else {
            return Some(format!("expected {self}, but nothing leads to this address"));
        };
        if self.is_met_by(first, outcome) || found.any(|other| self.is_met_by(other, outcome)) {
            return None;
        }
        Some(format!("expected {self}, but {}", describe_routing(first, outcome)))
    }

    fn has_address_of(&self, target: &Target) -> bool {
        AddrSpec::new(&target.address).is_spelled_like(&self.address)
    }

    /// Whether a target with this address is routed as expected.
    fn is_met_by(&self, target: &Target, outcome: &SimulationResult) -> bool {
        match &target.result {
            RouteResult::Fail(_) => self.bounces,
            RouteResult::Deliver(to) if !self.bounces && !is_discarded(target) => {
                self.host.as_ref().is_none_or(|host| leads_to(to, target, host))
                    && matches_if_stated(self.router.as_deref(), &to.router)
                    && matches_if_stated(self.transport.as_deref(), &to.transport)
                    && matches_if_stated(
                        self.sender.as_deref(),
                        target.errors_to.as_ref().unwrap_or(&outcome.sender),
                    )
            }
            _ => false,
        }
    }
}

fn matches_if_stated(wanted: Option<&str>, actual: &str) -> bool {
    wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(actual))
}

/// Whether one of the hosts of a destination has this name, as in a route.
fn leads_to(to: &Destination, target: &Target, wanted: &str) -> bool {
    let mut names = to.hosts.iter().flat_map(|host| route_names(host, target));
    names.any(|name| name.eq_ignore_ascii_case(wanted))
}

/// Returns the ways in which a route can name one of a target's hosts.
fn route_names(host: &Host, target: &Target) -> Vec<String> {
    let mut names = vec![host.name.clone(), format!("{}:{}", host.name, host.port)];
    if host.mx {
        let recipient_domain = AddrSpec::new(&target.address).domain();
        let domain =
            assumed_mx(host).or(host.demands.gateway.as_deref()).unwrap_or(recipient_domain);
        names.push(format!("{domain}/mx"));
    }
    names
}

/// Describes what has happened to a recipient, in words that can follow "but it is".
fn describe_fate(recipient: &Recipient) -> String {
    let what = match (&recipient.fate, &recipient.held) {
        (Fate::Refused(stage, reply), _) => {
            format!("refused in {} with \"{}\"", stage.name(), reply.summary())
        }
        (Fate::Discarded, _) => "discarded".to_owned(),
        _ if is_dropped(recipient) => return "discarded by a router".to_owned(),
        (_, Some(reason)) => return format!("held: {reason}"),
        (_, None) => "accepted".to_owned(),
    };
    format!("{what} ({})", recipient.cause())
}

/// Describes how a target was routed, in a clause that can follow "but".
fn describe_routing(target: &Target, outcome: &SimulationResult) -> String {
    let RouteResult::Deliver(to) = &target.result else {
        return format!("it {}", describe(target));
    };
    let sender = target.errors_to.as_ref().unwrap_or(&outcome.sender);
    let Destination { router, transport, .. } = &**to;
    format!("it {} (router {router}, transport {transport}, sender <{sender}>)", describe(target))
}

impl std::fmt::Display for ExpectedVerdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (class, codes, text, stage) = match self {
            Self::Accept => return f.write_str("accept"),
            Self::Hold => return f.write_str("hold"),
            Self::Discard => return f.write_str("discard"),
            Self::Refuse { class, codes, text, stage } => (class, codes, text, stage),
        };
        f.write_str(if *class == Class::Never { "reject" } else { "defer" })?;
        if let Some(code) = &codes.reply {
            write!(f, " {code}")?;
        }
        if let Some(code) = &codes.enhanced {
            write!(f, " {}", code.as_str())?;
        }
        if let Some(text) = text {
            write!(f, " text={text:?}")?;
        }
        if let Some(stage) = stage {
            write!(f, " stage={:?}", stage.name())?;
        }
        Ok(())
    }
}

impl std::fmt::Display for ExpectedTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { address, bounces, host, router, transport, sender } = self;
        write!(f, "{} {address:?}", if *bounces { "bounce" } else { "deliver" })?;
        let all =
            [("host", host), ("router", router), ("transport", transport), ("sender", sender)];
        for (name, value) in all {
            if let Some(value) = value {
                write!(f, " {name}={value:?}")?;
            }
        }
        Ok(())
    }
}
