//! Bounces of list members. Hundreds can come within seconds, so one change of the tables counts many.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
};

use ppsw_lists::{Letter, failed_members};
use ppsw_manage::count_bounces;

use super::{DONE, Job};
use crate::client::envelope::Answer;

/// Bounces that are not counted yet.
#[derive(Default)]
pub(super) struct Bounces {
    /// Members by list.
    waiting: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// Held by whoever writes. Meanwhile, others collect.
    writing: tokio::sync::Mutex<()>,
}

impl Bounces {
    fn add(&self, list: &str, members: impl IntoIterator<Item = String>) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.entry(list.to_owned()).or_default().extend(members);
    }

    fn take(&self, list: &str) -> Vec<String> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.remove(list).unwrap_or_default().into_iter().collect()
    }
}

impl Job<'_> {
    /// Counts a bounce. Answers when it is stored.
    pub(super) async fn bounced(&mut self, member: &str) -> Result<Answer, String> {
        let (program, list) = (self.program, self.list.name);
        let member = member.to_owned();
        let failed = self.head.parse(move |head| failed_members(&member, head)).await;
        if failed.is_empty() {
            return DONE;
        }
        program.bounces.add(list, failed);
        let _turn = program.bounces.writing.lock().await;
        let members = program.bounces.take(list);
        // Empty: another bounce was written together with this one.
        if members.is_empty() {
            return DONE;
        }
        let (site, name, failed) = (program.parts.site.clone(), list.to_owned(), members.clone());
        let count = async move { count_bounces(&site, &name, &failed).await };
        let suspended = match crate::sys::blocking::drive(count).await {
            Ok(suspended) => suspended,
            Err(why) => {
                program.bounces.add(list, members);
                return Err(why);
            }
        };
        if !suspended.is_empty() {
            let text = format!(
                "Mail to these members has come back again and again, so they get no more of it:\n\n{}\n\nTo try again, add them to \
                 the members.",
                suspended.join(", ")
            );
            let owner = self.list.other("owner");
            self.send(&Letter::note(&self.list, &owner, "members who cannot be reached", &text))
                .await?;
        }
        DONE
    }
}
