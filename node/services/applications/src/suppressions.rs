//! Adds and removes the addresses that an application may not write to.

use std::{collections::BTreeMap, sync::Mutex};

use bytes::Bytes;
use ppsw_base::MutexExt as _;
use ppsw_client::envelope::RecipientResult;
use ppsw_control::versions::{Expected, NewContent, NewContents};
use ppsw_deliver::traits::retry_soon;
use ppsw_interface::parts::HookError;
use ppsw_policy::accounts::{Application, Suppression, SuppressionOrigin};
use ppsw_proto::control as pb;
use ppsw_spool::queue::QueuedMessage;
use ppsw_sys::blocking;

use crate::{Applications, api::check_address, event::suppression_in, tables};

/// The most suppressions of one application. Every node keeps them in memory.
const SUPPRESSIONS_MAX: usize = 100_000;

/// The suppressions that wait for their turn to be saved. A newsletter can cause hundreds within
/// seconds, and each edit reads the whole table, so they are saved in batches.
#[derive(Default)]
pub(crate) struct Unsaved {
    by_application: Mutex<BTreeMap<String, Vec<Suppression>>>,
    /// Held while a batch is being saved.
    saving: tokio::sync::Mutex<()>,
}

impl Applications {
    /// Stores the address that an event names.
    pub(crate) async fn suppress_for_event(
        &self,
        name: &str,
        event: &QueuedMessage,
        json: &[u8],
    ) -> RecipientResult {
        if Application::find(self.configuration().tables(), name).is_none() {
            return RecipientResult::Delivered(
                "the application has been removed".to_owned().into(),
            );
        }
        let suppression = match suppression_in(json, event.envelope.received) {
            Ok(suppression) => suppression,
            Err(error) => return RecipientResult::deferred(format!("unreadable event: {error}")),
        };
        let text = format!("suppressed {}", suppression.address);
        match self.suppress(name, suppression).await {
            Ok(()) => RecipientResult::Delivered(text.into()),
            Err(HookError::Refused(why)) => RecipientResult::deferred(why),
            Err(error) => retry_soon(event, self.now(), error.to_string()),
        }
    }

    /// Stores a suppression, together with any others that wait.
    pub(crate) async fn suppress(&self, name: &str, new: Suppression) -> Result<(), HookError> {
        let Unsaved { by_application, saving } = &*self.unsaved;
        by_application.locked().entry(name.to_owned()).or_default().push(new.clone());
        let _saving = saving.lock().await;
        let mut batch = by_application.locked().remove(name).unwrap_or_default();
        // An earlier batch may have taken this suppression along, and may have failed.
        if Suppression::find(self.configuration().tables(), name, &new.address).is_none() {
            batch.push(new);
        }
        if batch.is_empty() {
            return Ok(());
        }
        self.edit_table(name, format!("application {name}"), batch, Vec::new()).await.map(drop)
    }

    /// Returns the suppression that somebody asks for by hand.
    pub(crate) fn manual_suppression(&self, address: &str) -> Result<Suppression, String> {
        Ok(Suppression {
            address: check_address(address)?.to_owned(),
            origin: SuppressionOrigin::Manual,
            source: String::new(),
            created_ms: self.now().0,
        })
    }

    /// Adds and removes suppressions, and returns the addresses in `remove` that had none. An address
    /// that is suppressed already keeps its first reason.
    pub(crate) async fn edit_table(
        &self,
        name: &str,
        by: String,
        add: Vec<Suppression>,
        remove: Vec<String>,
    ) -> Result<Vec<String>, HookError> {
        let plane = self.plane.clone();
        let name = name.to_owned();
        let edit = async move {
            let credit = (&*by, "changed the suppressions of an application");
            tables::edit(&plane, &Suppression::table(&name), credit, |entries| {
                let mut count = entries.stored_count();
                for suppression in &add {
                    let key = Suppression::key(&suppression.address);
                    if entries.get(&key).is_some() {
                        continue;
                    }
                    count += 1;
                    if count > SUPPRESSIONS_MAX {
                        return Err(HookError::Refused(format!(
                            "{name} may have {SUPPRESSIONS_MAX} suppressions: remove some first"
                        )));
                    }
                    entries.set(key, Some(suppression.to_value()));
                }
                let is_unknown =
                    |address: &&String| entries.get(&Suppression::key(address)).is_none();
                let unknown = remove.iter().filter(is_unknown).cloned().collect();
                remove.iter().for_each(|address| entries.set(Suppression::key(address), None));
                Ok(unknown)
            })
            .await
        };
        blocking::drive(edit).await
    }

    /// Removes all suppressions of an application.
    pub(crate) async fn clear_suppressions(&self, name: &str, by: &str) -> Result<(), HookError> {
        let path = Suppression::table(name);
        if self.configuration().tables().len(&path) == 0 {
            return Ok(());
        }
        let file = NewContent { path, content: Some(Bytes::new()), expected: Expected::Anything };
        let new = NewContents {
            files: vec![file],
            by: by.to_owned(),
            author: String::new(),
            reason: format!("removed the application {name}"),
            source: pb::Source::Edit,
            force: true,
        };
        self.plane.change(new).await.map(drop).map_err(tables::to_hook_error)
    }

    /// Returns a page of suppressions, and whether more follow.
    pub(crate) async fn suppressions_after(
        &self,
        name: &str,
        after: String,
        limit: usize,
    ) -> (Vec<Suppression>, bool) {
        let configuration = self.configuration();
        let name = name.to_owned();
        blocking::run_brief(move || Suppression::page(configuration.tables(), &name, &after, limit))
            .await
    }
}
