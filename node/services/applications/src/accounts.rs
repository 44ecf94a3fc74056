//! Creates, changes and lists applications for operators.
//!
//! The policy reads the record of an application from a table. Its webhook has a secret, so it is in
//! the control group's state instead.

use std::time::Duration;

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use ppsw_base::{NodeId, PartitionId, levels::APPLICATIONS_LEVEL};
use ppsw_control::{PlaneError, parts::ApplicationAccounts};
use ppsw_interface::{Cluster as _, parts::HookError};
use ppsw_mail::{AddrSpec, smtp::mailbox_fault};
use ppsw_policy::accounts::{
    APPLICATIONS, Account, Application, ApplicationPassword, Expiry, Suppression, secret_hash,
};
use ppsw_proto::control::{self as pb, change_application_request::Verb, command::Change};

use crate::{Applications, tables, webhook::secret_text};

const APPLICATIONS_MAX: usize = 1_000;

/// The most senders, and the most networks, of one application.
const LIST_ITEMS_MAX: usize = 100;

/// The most suppressions in one request or reply.
const PAGE_MAX: usize = 1_000;

const KEY_PREFIX: &str = "ppsw_";

/// Returns the name of the application that a key claims to belong to.
pub(crate) fn name_in_key(key: &str) -> Option<&str> {
    let (name, _) = key.strip_prefix(KEY_PREFIX)?.split_once('_')?;
    Application::check_name(name).ok().map(|()| name)
}

fn new_key(name: &str) -> String {
    format!("{KEY_PREFIX}{name}_{}", HEXLOWER.encode(&rand::random::<[u8; 20]>()))
}

#[async_trait]
impl ApplicationAccounts for Applications {
    async fn change(
        &self,
        by: String,
        request: pb::ChangeApplicationRequest,
    ) -> Result<pb::ChangeApplicationReply, HookError> {
        let name = &request.name;
        Application::check_name(name).map_err(HookError::Invalid)?;
        if !self.plane.supports(APPLICATIONS_LEVEL) {
            let text = "applications need a newer ppswd on every node: finish the upgrade first";
            return Err(HookError::Refused(text.to_owned()));
        }

        let mut reply = pb::ChangeApplicationReply::default();
        match request.verb() {
            Verb::Add => self.add(&by, &request, &mut reply).await?,
            Verb::Set => self.set(&by, &request, &mut reply).await?,
            Verb::RotateKey => {
                reply.key = new_key(name);
                self.change_record(&by, name, |password| {
                    password.hash = secret_hash(reply.key.as_bytes());
                    password.validity.renew(None, self.now().0);
                    Ok(())
                })
                .await?;
            }
            Verb::RotateSigningSecret => {
                self.find(name)?;
                let webhook = self.webhook_of(name).ok_or_else(|| no_webhook(name))?;
                let webhook = pb::Webhook { sealed: <_>::default(), ..webhook };
                reply.signing_secret = self.save_webhook(webhook).await?;
            }
            Verb::Remove => {
                let note = self.webhook_of(name).map(|_| {
                    format!(
                        "Any waiting events would reach a new application of this name. To prevent \
                         that, run `ppswctl queue drop --domain {} --reason removed`.",
                        ppsw_base::webhook_domain(name)
                    )
                });
                self.remove(&by, name).await?;
                reply.notes.extend(note);
                return Ok(reply);
            }
            Verb::Unspecified => return Err(HookError::Invalid("the verb is unknown".to_owned())),
        }

        let application = self.find(name).ok().map(|password| self.describe(password));
        if application.as_ref().is_some_and(|it| !it.webhook.is_empty()) {
            reply.notes.extend(self.note_on_late_reports());
        }
        Ok(pb::ChangeApplicationReply { application, ..reply })
    }

    fn list(&self) -> Result<Vec<pb::ApplicationInfo>, HookError> {
        let all = Application::all(self.configuration().tables());
        Ok(all.into_iter().map(|password| self.describe(password)).collect())
    }

    async fn list_suppressions(
        &self,
        request: pb::ListSuppressionsRequest,
    ) -> Result<pb::ListSuppressionsReply, HookError> {
        let pb::ListSuppressionsRequest { application, after } = request;
        self.find(&application)?;
        let (page, has_more) = self.suppressions_after(&application, after, PAGE_MAX).await;
        let suppressions = page.into_iter().map(|it| pb::Suppression {
            address: it.address,
            origin: it.origin.name().to_owned(),
            source: it.source,
            created_ms: it.created_ms,
        });
        Ok(pb::ListSuppressionsReply { suppressions: suppressions.collect(), has_more })
    }

    async fn edit_suppressions(
        &self,
        by: String,
        request: pb::EditSuppressionsRequest,
    ) -> Result<pb::EditSuppressionsReply, HookError> {
        let pb::EditSuppressionsRequest { application, add, remove } = request;
        self.find(&application)?;
        if add.len() + remove.len() > PAGE_MAX {
            return Err(HookError::Invalid(format!(
                "expected at most {PAGE_MAX} addresses at once"
            )));
        }
        let add: Result<_, _> = add.iter().map(|it| self.manual_suppression(it)).collect();
        let unknown = self.edit_table(&application, by, add.map_err(HookError::Invalid)?, remove);
        Ok(pb::EditSuppressionsReply { unknown: unknown.await? })
    }
}

impl Applications {
    async fn add(
        &self,
        by: &str,
        request: &pb::ChangeApplicationRequest,
        reply: &mut pb::ChangeApplicationReply,
    ) -> Result<(), HookError> {
        let name = &request.name;
        if request.senders.is_empty() || request.recipients_per_hour.is_none() {
            let text = "a new application needs its senders and its recipients per hour";
            return Err(HookError::Invalid(text.to_owned()));
        }
        // Locks, rates and the mail log know both by their login alone.
        let configuration = self.configuration();
        let is_listed = |user: Account| configuration.knows_mailbox(user.address());
        if configuration.password_hash(name).is_some()
            || configuration.account(name).is_some_and(is_listed)
        {
            return Err(HookError::Refused(format!("{name} is a user: choose another name")));
        }
        let webhook = self.changed_webhook(request, None)?;
        reply.key = new_key(name);
        let mut password = ApplicationPassword {
            hash: secret_hash(reply.key.as_bytes()),
            name: name.clone(),
            created_ms: self.now().0,
            ..ApplicationPassword::default()
        };
        self.apply_settings(request, &mut password)?;
        let application = Application {
            name: name.clone(),
            has_webhook: !webhook.url.is_empty(),
            key_partition: self.least_used_partition()?,
        };

        let value = application.to_value(password);
        tables::edit(
            &self.plane,
            APPLICATIONS,
            (by, &format!("added the application {name}")),
            |all| {
                if all.get(name).is_some() {
                    let text = format!(
                        "the application {name} exists: use `application set` to change it"
                    );
                    return Err(HookError::Refused(text));
                }
                if all.stored_count() >= APPLICATIONS_MAX {
                    return Err(HookError::Refused(format!(
                        "there may be {APPLICATIONS_MAX} applications"
                    )));
                }
                all.set(name.clone(), Some(value.clone()));
                Ok(())
            },
        )
        .await?;
        reply.signing_secret = self.save_webhook(webhook).await.map_err(|error| {
            HookError::Unavailable(format!(
                "{name} was added without its webhook ({error}): remove it, and add it again"
            ))
        })?;
        Ok(())
    }

    async fn set(
        &self,
        by: &str,
        request: &pb::ChangeApplicationRequest,
        reply: &mut pb::ChangeApplicationReply,
    ) -> Result<(), HookError> {
        let name = &request.name;
        // Wrong settings are found here, before anything has changed.
        self.apply_settings(request, &mut self.find(name)?)?;
        let webhook = self.changed_webhook(request, self.webhook_of(name))?;
        let has_webhook = !webhook.url.is_empty();
        self.change_record(by, name, |password| {
            password.application.iter_mut().for_each(|it| it.has_webhook = has_webhook);
            self.apply_settings(request, password)
        })
        .await?;
        // This comes last, so that a new secret is either shown or not stored.
        reply.signing_secret = self.save_webhook(webhook).await?;
        Ok(())
    }

    /// The record goes last, so that the command can be repeated after a failure.
    async fn remove(&self, by: &str, name: &str) -> Result<(), HookError> {
        self.find(name)?;
        self.save_webhook(pb::Webhook { application: name.to_owned(), ..<_>::default() }).await?;
        self.clear_suppressions(name, by).await?;
        tables::edit(
            &self.plane,
            APPLICATIONS,
            (by, &format!("removed the application {name}")),
            |all| {
                all.set(name.to_owned(), None);
                Ok(())
            },
        )
        .await
    }

    fn find(&self, name: &str) -> Result<ApplicationPassword, HookError> {
        Application::find(self.configuration().tables(), name).ok_or_else(|| unknown(name))
    }

    fn webhook_of(&self, name: &str) -> Option<pb::Webhook> {
        self.plane.state().webhooks.get(name).cloned()
    }

    async fn change_record(
        &self,
        by: &str,
        name: &str,
        change: impl Fn(&mut ApplicationPassword) -> Result<(), HookError>,
    ) -> Result<(), HookError> {
        tables::edit(
            &self.plane,
            APPLICATIONS,
            (by, &format!("changed the application {name}")),
            |all| {
                let stored = all.get(name).and_then(|value| Application::read(name, value));
                let mut password = stored.ok_or_else(|| unknown(name))?;
                change(&mut password)?;
                let application = password.application.take().ok_or_else(|| unknown(name))?;
                all.set(name.to_owned(), Some(application.to_value(password)));
                Ok(())
            },
        )
        .await
    }

    fn apply_settings(
        &self,
        request: &pb::ChangeApplicationRequest,
        password: &mut ApplicationPassword,
    ) -> Result<(), HookError> {
        let invalid = HookError::Invalid;
        if request.senders.len().max(request.networks.len()) > LIST_ITEMS_MAX {
            return Err(invalid(format!("expected at most {LIST_ITEMS_MAX} senders or networks")));
        }
        if !request.senders.is_empty() {
            password.senders =
                request.senders.iter().map(|it| sender(it)).collect::<Result<_, _>>()?;
        }
        match request.recipients_per_hour {
            Some(0) => return Err(invalid("expected at least 1 recipient per hour".to_owned())),
            Some(count) => password.recipients_per_hour = count,
            None => {}
        }
        if request.from_anywhere || !request.networks.is_empty() {
            let read = |text: &String| {
                ppsw_policy::tables::line::net(text).ok_or_else(|| {
                    invalid(format!("expected a network such as 192.0.2.0/24, found {text:?}"))
                })
            };
            password.validity.networks =
                request.networks.iter().map(read).collect::<Result<_, _>>()?;
        }
        if let Some(lifetime) = request.lifetime_ms.map(Duration::from_millis) {
            password.validity.expiry =
                (!lifetime.is_zero()).then(|| Expiry::after(lifetime, self.now().0));
        }
        Ok(())
    }

    /// Returns the webhook after a request. Its URL is empty if there is none.
    fn changed_webhook(
        &self,
        request: &pb::ChangeApplicationRequest,
        before: Option<pb::Webhook>,
    ) -> Result<pb::Webhook, HookError> {
        let before = before.unwrap_or_default();
        let webhook = pb::Webhook {
            application: request.name.clone(),
            url: request.webhook.clone().unwrap_or(before.url),
            ca_pem: request.webhook_ca_pem.clone().unwrap_or(before.ca_pem),
            sealed: before.sealed,
        };
        if !webhook.url.is_empty() {
            self.webhooks.check(&webhook.url, &webhook.ca_pem).map_err(HookError::Invalid)?;
        } else if request.webhook_ca_pem.as_ref().is_some_and(|pem| !pem.is_empty()) {
            return Err(no_webhook(&request.name));
        }
        Ok(webhook)
    }

    /// Stores or removes a webhook. If it has no secret, it gets one, which is returned.
    async fn save_webhook(&self, mut webhook: pb::Webhook) -> Result<String, HookError> {
        let to_hook_error = |error| match error {
            PlaneError::Refused(why) => HookError::Refused(why),
            error => HookError::Unavailable(error.to_string()),
        };
        let mut secret = String::new();
        if !webhook.url.is_empty() && webhook.sealed.is_empty() {
            let key: [u8; 32] = rand::random();
            webhook.sealed =
                self.plane.seal_webhook_key(&webhook.application, &key).map_err(to_hook_error)?;
            secret = secret_text(&key);
        }
        let stored = self.webhook_of(&webhook.application);
        if stored.map_or(!webhook.url.is_empty(), |stored| stored != webhook) {
            self.plane.command(Change::SetWebhook(webhook)).await.map_err(to_hook_error)?;
        }
        Ok(secret)
    }

    /// Spreads the idempotency keys of the applications over the nodes.
    fn least_used_partition(&self) -> Result<PartitionId, HookError> {
        let state = self.plane.state();
        let takes_mail = |partition: &PartitionId| {
            let home = state.members.get(&NodeId::from(*partition));
            !state.is_orphan(*partition) && home.is_some_and(|home| !home.witness)
        };
        let all = Application::all(self.configuration().tables());
        let users = |partition: &PartitionId| {
            all.iter()
                .flat_map(|it| &it.application)
                .filter(|it| it.key_partition == *partition)
                .count()
        };
        let chosen = state.partitions.keys().copied().filter(takes_mail).min_by_key(users);
        chosen.ok_or_else(|| HookError::Unavailable("no partition takes mail yet".to_owned()))
    }

    fn note_on_late_reports(&self) -> Option<String> {
        let configuration = self.configuration();
        let has_domain = configuration.options().applications_domain.is_some();
        (!has_domain || !configuration.takes_late_reports()).then(|| {
            "Bounces that arrive after a delivery go to the sender's address, and cause no event, \
             until the policy has `applications_domain` and an `applications` router."
                .to_owned()
        })
    }

    fn describe(&self, password: ApplicationPassword) -> pb::ApplicationInfo {
        let ApplicationPassword {
            name, senders, recipients_per_hour, validity, created_ms, ..
        } = password;
        pb::ApplicationInfo {
            senders,
            recipients_per_hour,
            networks: validity.networks.iter().map(ToString::to_string).collect(),
            expires_ms: validity.expiry.map_or(0, |expiry| expiry.at_ms),
            created_ms,
            webhook: self.webhook_of(&name).map(|it| it.url).unwrap_or_default(),
            suppressions: self.configuration().tables().len(&Suppression::table(&name)) as u64,
            is_locked: self.plane.lock_of(&name).is_some(),
            name,
        }
    }
}

/// Checks an address or `@DOMAIN`, and returns the form in which senders are compared.
fn sender(text: &str) -> Result<String, HookError> {
    let address = AddrSpec::new(text);
    let local = address.local().to_lowercase();
    let example = if local.is_empty() { format!("postmaster{text}") } else { text.to_owned() };
    match mailbox_fault(&example) {
        None if address.parts().is_some() => Ok(format!("{local}@{}", address.canonical_domain())),
        _ => Err(HookError::Invalid(format!(
            "expected a sender such as shop@example.org or @example.org, found {text:?}"
        ))),
    }
}

fn unknown(name: &str) -> HookError {
    HookError::Refused(format!("there is no application {name:?}: see `ppswctl application list`"))
}

fn no_webhook(name: &str) -> HookError {
    HookError::Refused(format!("{name} has no webhook: give it one with --webhook"))
}
