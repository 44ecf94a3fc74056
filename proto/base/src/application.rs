//! The facts about the mail of applications that the queue stores.
//!
//! An *application* is an account without a mailbox, which submits mail by SMTP or HTTP. It learns
//! what has become of that mail from *events*, which are messages in the queue too.

use crate::MessageId;

/// What a message has to do with an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplicationMail {
    Sent(Submission),
    /// The message is an event for the application with this name.
    Event(String),
}

/// The facts about a submitted message that its events repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Submission {
    pub application: String,
    /// The id that the application was told. A message has another one if it was split off that
    /// message, or has come back from a content filter.
    pub email_id: MessageId,
    /// The application had a webhook at the time, so it gets events instead of bounces.
    pub wants_events: bool,
    pub from: String,
    pub subject: String,
    /// Names and values, which are not part of the message.
    pub tags: Vec<(String, String)>,
    /// The header fields that the application has added, by name and value.
    pub headers: Vec<(String, String)>,
    /// The recipients that the policy has added, of which the application must not hear.
    pub unnamed: Vec<String>,
}

/// What has happened to a recipient. The numbers are stored in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    Delivered = 0,
    Delayed = 1,
    Bounced = 2,
    Suppressed = 3,
    Complained = 4,
}

impl EventKind {
    pub const ALL: [Self; 5] =
        [Self::Delivered, Self::Delayed, Self::Bounced, Self::Suppressed, Self::Complained];

    /// Returns the `type` that a webhook gets.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Delivered => "email.delivered",
            Self::Delayed => "email.delivery_delayed",
            Self::Bounced => "email.bounced",
            Self::Suppressed => "email.suppressed",
            Self::Complained => "email.complained",
        }
    }

    /// Reads a stored number.
    #[must_use]
    pub fn read(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == number)
    }
}

/// An idempotency key, with which an application can repeat a request safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestKey {
    /// The hash of the application's name and its key, and of the message's place in the request.
    pub hash: u128,
    /// The hash of the request, which tells a repetition from another use of the key.
    pub digest: u64,
}

/// The message that was accepted with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstUse {
    pub id: MessageId,
    /// See [`RequestKey::digest`].
    pub digest: u64,
}

/// Returns the domain under which the queue lists the events that wait for a webhook.
#[must_use]
pub fn webhook_domain(application: &str) -> String {
    format!("{application}.webhook.invalid")
}
