//! Counts the bounces of list members. Hundreds can arrive within seconds, so they are written to
//! the list's tables in batches.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use ppsw_base::MutexExt as _;
use ppsw_client::envelope::RecipientResult;
use ppsw_list_rules::{Notice, failed_members, is_from_mail_system};
use ppsw_web::count_bounces;

use super::{Job, ListError, discarded, done};

/// Bounces that are not counted yet.
#[derive(Default)]
pub(super) struct Bounces {
    /// The members whose mail has bounced, by the name of their list.
    waiting: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// Held by the writer. Meanwhile, new bounces accumulate for the next batch.
    writing: tokio::sync::Mutex<()>,
}

impl Bounces {
    fn add(&self, list: &str, members: impl IntoIterator<Item = String>) {
        let mut waiting = self.waiting.locked();
        waiting.entry(list.to_owned()).or_default().extend(members);
    }

    fn take(&self, list: &str) -> Vec<String> {
        let mut waiting = self.waiting.locked();
        waiting.remove(list).unwrap_or_default().into_iter().collect()
    }
}

impl Job<'_> {
    /// Handles mail to a return path. Returns only once the bounce is stored in the list's tables.
    /// `verp_member` is the member that the return path encodes as `LOCAL=DOMAIN`, if any.
    pub(super) async fn handle_bounce(
        &mut self,
        verp_member: &str,
    ) -> Result<RecipientResult, ListError> {
        let program = self.program;
        let list = self.list.name;
        let verp_member = verp_member.to_owned();
        if !is_from_mail_system(&self.message.envelope.sender) && !self.is_automatic() {
            // Some mail programs send a person's reply to the return path.
            return self.pass_to_managers().await;
        }
        let failed = self.head.parse(move |head| failed_members(&verp_member, head)).await;
        if failed.is_empty() {
            return Ok(discarded("it reports no failure of a member's address"));
        }

        let success = done(format!("counted as a bounce of {}", failed.join(", ")));
        program.bounces.add(list, failed);
        let _write_guard = program.bounces.writing.lock().await;
        let batch = program.bounces.take(list);
        // Another task may have stored this bounce together with its own.
        if batch.is_empty() {
            return Ok(success);
        }

        let site = program.deps.site.clone();
        let name = list.to_owned();
        let failed = batch.clone();
        let count = async move { count_bounces(&site, &name, &failed).await };
        let suspended = match ppsw_sys::blocking::drive(count).await {
            Ok(suspended) => suspended,
            Err(why) => {
                // The batch includes the bounces of waiting tasks, so the next writer must retry
                // it.
                program.bounces.add(list, batch);
                return Err(ListError::Tables(why));
            }
        };

        if !suspended.is_empty() {
            let text = format!(
                "Delivery to these members has been suspended, because their mail keeps bouncing:\n\n{}\n\nYou can resume \
                 it on the list's page Members, or by adding them again.",
                suspended.join(", ")
            );
            let owner = self.list.other("owner");
            self.send(&Notice::note(&self.list, &owner, "members suspended by bounces", &text))
                .await?;
        }
        Ok(success)
    }
}
