//! Serves applications: it takes their mail by HTTP, and tells them what has become of it.
//!
//! As a service, it must not know set-up or the demo.
//!
//! - `accounts` creates and changes applications for operators.
//! - `api` reads requests, and passes their messages to an ordinary session of the SMTP server.
//! - `event` writes an event as a message for the queue. When the deliverer brings that message
//!   back, `webhook` posts it, and `suppressions` stores the address that it names.
//! - `late` turns the bounces and complaints that arrive after a delivery into events.

mod accounts;
mod api;
mod event;
mod late;
mod suppressions;
mod tables;
mod webhook;

use std::sync::Arc;

pub use api::{Door, read_letters};
use async_trait::async_trait;
use ppsw_base::UnixMs;
use ppsw_client::{envelope::RecipientResult, https::HttpsFetcher};
use ppsw_control::Plane;
use ppsw_deliver::{
    applications::suppressions_address,
    content::derived::read_beginning,
    reports::events::Event,
    traits::{ApplicationProgram, ListResult},
};
use ppsw_mail::message::header_and_body;
use ppsw_policy::Configuration;
use ppsw_smtp::FrontEnd;
use ppsw_spool::queue::{Created, QueuedMessage, Replica};
use tokio::sync::watch;

/// The program for applications. Clones share it.
#[derive(Clone)]
pub struct Applications {
    plane: Plane,
    front: Arc<FrontEnd>,
    configuration: watch::Receiver<Arc<Configuration>>,
    webhooks: Arc<webhook::Caller>,
    unsaved: Arc<suppressions::Unsaved>,
}

impl Applications {
    #[must_use]
    pub fn new(
        plane: Plane,
        front: Arc<FrontEnd>,
        configuration: watch::Receiver<Arc<Configuration>>,
        web: &HttpsFetcher,
    ) -> Self {
        let webhooks = Arc::new(webhook::Caller::new(web));
        Self { plane, front, configuration, webhooks, unsaved: Arc::default() }
    }

    fn configuration(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    fn now(&self) -> UnixMs {
        self.front.clock.now()
    }
}

#[async_trait]
impl ApplicationProgram for Applications {
    fn write_event(&self, event: &Event<'_>) -> Option<Created> {
        let id = self.plane.spool().new_id()?;
        Some(event::to_message(event, id, self.now(), &self.front.host_name))
    }

    async fn process(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        address: &str,
    ) -> ListResult {
        let content = match read_beginning(replica, message).await {
            Ok(content) => content,
            Err(error) => return RecipientResult::Unread(error.to_string()).into(),
        };
        let Some(name) = message.envelope.event_for() else {
            return self.read_late_report(replica, message, address, content).await;
        };
        let json = content.slice_ref(header_and_body(&content).1.trim_ascii());
        if address == suppressions_address(name) {
            self.suppress_for_event(name, message, &json).await.into()
        } else {
            self.post_event(name, message, json).await.into()
        }
    }
}
