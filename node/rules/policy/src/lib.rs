//! The policy: everything in `policy.kdl` and the tables next to it. It is compiled and checked
//! once for each version, and then used for each SMTP command and each delivery. This crate opens
//! no sockets. It asks other hosts through traits: [`dns::Dns`] for the DNS, [`Callouts`] for
//! callouts, and [`LoadMetrics`] for the load of the node.
//!
//! As a crate of the rules, it must not know sockets, disks or the cluster.
//!
//! From the bottom up: `files`, [`tables`], [`accounts`] and [`dns`]; the `language` of rules and
//! routers; `rewrite`, [`retry`], [`rate`] and [`clients`]; `acl` and [`route`], which do not know
//! each other; and the [`Configuration`]. On top are the SMTP [`transaction`] and its [`offline`]
//! driver.

pub mod accounts;
mod acl;
pub mod aliases;
pub mod clients;
mod configuration;
pub mod destinations;
pub mod dns;
pub mod example;
pub mod files;
#[cfg(test)]
mod golden;
mod language;
pub mod limits;
pub mod lists;
mod memo;
pub mod offline;
pub mod passwords;
pub mod public;
pub mod rate;
pub mod retry;
pub mod return_path;
mod rewrite;
pub mod route;
pub mod sts;
mod sweep;
pub mod tables;
pub mod tokens;
pub mod transaction;
pub mod wire;

pub use ppsw_mail::smtp::codes::{Class, Codes, Enhanced};

pub use acl::{
    access::{
        pending::Pending,
        service::{PolicyService, ServiceAnswer},
    },
    author::Ownership,
    callout::{CalloutOptions, ReversePath},
    check::{Check, Checks, FilterResult, Finding},
    connection::{
        ClientCertificate, Connection, DkimSwitch, PassedOn, Service, Transaction, Unverified,
    },
    context::LoadMetrics,
    decision::{Decision, Edit, EnvelopeAddress, Stage, Submission, Verdict},
    evaluate::{ContentNeeds, PartReader},
    explanation::{AskedCondition, Explanation, TriedRule},
    field_change::{FieldChange, FieldPattern},
    observation::Observation,
    settings::Settings,
    tolerance::{Strictness, Tolerance},
    variables::Variables,
};
pub use configuration::{
    Configuration, EvaluationContext,
    accounts::{
        decoy::Decoy,
        delivery::{AddressRoute, Delivery, Destinations},
        spam_limits::{Scoring, SiteLimit, SpamLimits},
    },
    callouts::{Answer, CalloutRequest, Callouts},
    check::{
        open_relay::OpenRelay,
        review::{faults_of, review},
    },
    outgoing::ChangedHeader,
    signing::Signing,
};
pub use files::POLICY;
pub use language::{
    diagnostic::{Place, PlainError, PolicyError, Problem},
    endpoints::Endpoints,
    extensions::{Extension, Extensions},
    filter::{Fallback, Filter, Protocol, check_server},
    options::Options,
    organisation::Organisation,
    personality::{Personality, Qualify, Role},
    texts::Texts,
};
pub use rewrite::{AddressForm, AddressPlace, Rewriting, RuleSet};
