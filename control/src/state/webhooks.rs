//! The webhooks of applications, with the keys that sign their events.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::levels::APPLICATIONS_LEVEL;
use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};

/// The webhooks by the names of their applications.
pub(crate) type Webhooks = BTreeMap<String, pb::Webhook>;

/// Room for the URLs and CAs of all webhooks. The whole state must fit into one checkpoint.
const WEBHOOKS_BYTES_MAX: usize = 1 << 20;

pub(super) fn from_proto(webhooks: Vec<pb::Webhook>) -> Arc<Webhooks> {
    Arc::new(webhooks.into_iter().map(|it| (it.application.clone(), it)).collect())
}

impl State {
    /// Adds or replaces a webhook, or removes it if it has no URL.
    pub(super) fn set_webhook(&mut self, webhook: pb::Webhook) -> Result<(), Refusal> {
        self.require_level(APPLICATIONS_LEVEL)?;
        check_text("name", &webhook.application)?;
        if webhook.url.is_empty() {
            Arc::make_mut(&mut self.webhooks).remove(&webhook.application);
            return Ok(());
        }
        let others = self.webhooks.values().filter(|it| it.application != webhook.application);
        let bytes: usize = others.chain([&webhook]).map(prost::Message::encoded_len).sum();
        if bytes > WEBHOOKS_BYTES_MAX {
            return Err(Refusal::WebhooksTooLarge { max: WEBHOOKS_BYTES_MAX });
        }
        Arc::make_mut(&mut self.webhooks).insert(webhook.application.clone(), webhook);
        Ok(())
    }
}
