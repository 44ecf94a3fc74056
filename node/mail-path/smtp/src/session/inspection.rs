//! Lets rules check a whole message, and applies the changes that they want.
//!
//! At the end of the content, [`Session::inspect`] starts the scanners and builds an
//! [`Inspection`], which answers the questions of the rules. The rules only list their edits.
//! [`Inspection::apply`] makes them on a copy of the header, because each group of recipients may
//! get different ones.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::{Authentication, MessageId, MutexExt as _};
use ppsw_filter::MilterResult;
use ppsw_mail::message::{Authors, Header, MimeScan};
use ppsw_policy::{
    Checks, Edit,
    transaction::{Disposition, Driver as _, Groups, MailTransaction, RecipientFilters},
};
use ppsw_sign_and_verify::verify::{Sender, SenderCheck, Site, SpfCheck};
use ppsw_soft_state::daily::{DAY_MS, Subject};
use tokio::sync::Mutex;

use super::{Session, checks::MessageChecks};
use crate::{
    content::{Content, Inspected},
    intake::StoredBody,
    new_body::{BodyError, NewBody},
};

/// A message whose content has arrived.
pub(super) struct Inspection {
    checks: Arc<MessageChecks>,
}

/// Changes of a message by rules and filters, besides those of its envelope.
#[derive(Default)]
pub(super) struct Changes {
    /// All fields of the message.
    pub(super) header: Header,
    /// The fields that take the place of our `Received` field.
    pub(super) trace: Option<Vec<u8>>,
    pub(super) disposition: Disposition,
    /// Set if a rule or a filter has changed `From`.
    pub(super) authors: Option<Authors>,
    /// The results of SPF, DKIM, DMARC and ARC, if a rule has asked for them.
    pub(super) authentication: Option<Authentication>,
    /// The body that a filter has sent instead, or why it cannot be used.
    pub(super) new_body: Option<Result<NewBody, BodyError>>,
}

impl Session {
    pub(super) fn start_spf(&self, sender: &str) -> SpfCheck {
        SpfCheck::start(Arc::clone(&self.front.eval_context.dns), self.spf_sender(sender))
    }

    /// Returns the facts that SPF checks for this envelope sender.
    fn spf_sender(&self, address: &str) -> Sender {
        Sender {
            client: self.dialogue.connection.client.ip(),
            helo: self.dialogue.connection.helo.clone().unwrap_or_default(),
            address: address.to_owned(),
        }
    }

    /// Counts a message for the DMARC reports to the domains of its authors. `treatment` is the
    /// way in which we have handled it.
    pub(super) fn count_for_reports(
        &self,
        inspection: &Inspection,
        treatment: ppsw_sender_auth::dmarc::Policy,
    ) {
        for row in inspection.checks.sender.rows() {
            self.front.dmarc_results.add(Subject {
                day: self.front.clock.now().0 / DAY_MS,
                domain: row.author.clone(),
                host: self.dialogue.connection.client.ip().to_canonical().to_string(),
                dane: false,
                result: serde_json::to_string(&row.treated(treatment)).unwrap_or_default(),
            });
        }
    }

    /// Prepares the checks of a message, if its rules need any.
    pub(super) fn inspect(
        &self,
        mail: &MailTransaction,
        content: &mut Content,
        id: MessageId,
        body: Result<Arc<dyn StoredBody>, BodyError>,
    ) -> Option<Inspection> {
        let Inspected { original, is_header_broken, parts, mut filtering } =
            content.inspected.take()?;
        let server = self.dialogue.personality.name.clone();
        let dns = Arc::clone(&self.front.eval_context.dns);
        // SPF was not started at RCPT if no rule needed it then, but the policy may have changed.
        let spf = match &self.spf {
            Some(spf) => spf.clone(),
            None => SpfCheck::when_needed(Arc::clone(&dns), self.spf_sender(&mail.facts.sender)),
        };

        let header = content.edited.take_fields();
        // Our `Received` field is built this early only if filters or rules will see it.
        let mut received = String::new();
        if body.is_ok() || filtering.needs_raw_header {
            received = self.trace(mail, id, &mail.origin(&self.dialogue), self.front.clock.now());
        }
        if let Ok(body) = &body {
            filtering.scan(&[received.as_bytes(), &header].concat(), body);
        }

        let policy = self.policy();
        let sends_dmarc_reports = policy.options().dmarc_report_sender.is_some();
        let policy_for_dmarc = Arc::clone(&policy);
        let is_dmarc_result_tested =
            Arc::new(move |result: &str| policy_for_dmarc.tests_dmarc_for(result));
        let trusts_sealer = Arc::new(move |domain: &str| policy.trusts_sealer(domain));
        let now = self.front.clock.now();
        let site = Site {
            dns,
            server: server.clone(),
            trusts: trusts_sealer,
            is_tested: is_dmarc_result_tested,
            now,
            reports: sends_dmarc_reports,
        };

        let checks = MessageChecks {
            sender: SenderCheck::new(site, spf, original),
            server,
            received,
            header: Header::new(header),
            is_header_broken,
            parts: parts.map(MimeScan::finish).unwrap_or_default(),
            body,
            filtering,
            milters: Mutex::default(),
            recipients: std::sync::Mutex::default(),
        };
        Some(Inspection { checks: Arc::new(checks) })
    }
}

impl Inspection {
    pub(super) fn checks(&self) -> Arc<dyn Checks> {
        Arc::clone(&self.checks) as Arc<dyn Checks>
    }

    /// Returns the fields of the message, before any changes.
    pub(super) fn header(&self) -> Vec<u8> {
        self.checks.header.as_bytes().to_vec()
    }

    /// Copies a body, as a new message.
    pub(super) async fn copy(&self, body: &dyn StoredBody) -> Result<NewBody, BodyError> {
        self.checks.filtering.new_bodies.copy(body).await
    }

    /// Copies the body that a filter has sent.
    pub(super) async fn copy_new_body(&self, filter: &str) -> Result<NewBody, BodyError> {
        let body = self.checks.filtering.new_bodies.so_far(filter).await?;
        self.copy(&*body).await
    }

    /// Whether rules may ask a milter.
    pub(super) fn has_milters(&self) -> bool {
        self.checks.filtering.has_milters()
    }

    /// Applies the edits of the envelope to `mail`, and returns the result of all other edits.
    /// Addresses without a domain get `qualify_domain`.
    pub(super) async fn apply(
        &self,
        edits: Vec<Edit>,
        mail: &mut MailTransaction,
        qualify_domain: &str,
    ) -> Changes {
        let checks = &self.checks;
        let mut changes = Changes { header: checks.header.clone(), ..Changes::default() };
        let changes_author = edits.iter().any(changes_author);
        // Our results are kept for an ARC seal only if they are also added to the header.
        let is_sealable = edits.contains(&Edit::AuthenticationResults);
        for edit in edits {
            let was_header_edit = checks.change_header(&mut changes.header, &edit).await;
            if was_header_edit {
                continue;
            }
            match edit {
                Edit::ReplaceBody(filter) => {
                    changes.new_body = Some(checks.filtering.new_bodies.take(&filter).await);
                }
                Edit::ReplaceTrace(fields) => changes.trace = Some(fields),
                edit => mail.apply(edit, &mut changes.disposition, qualify_domain),
            }
        }

        if changes_author {
            changes.authors = Some(Authors::of(changes.header.as_bytes()));
        }
        changes.authentication = checks.sender.authentication(is_sealable);
        changes
    }
}

/// Whether an edit may change the `From` field.
fn changes_author(edit: &Edit) -> bool {
    match edit {
        Edit::AddField { name, .. }
        | Edit::InsertField { name, .. }
        | Edit::ChangeField { name, .. }
        | Edit::RemoveField { name, .. }
        | Edit::RemoveFields { name } => name.eq_ignore_ascii_case("From"),
        Edit::ChangeFields(_) => true,
        _ => false,
    }
}

#[async_trait]
impl RecipientFilters for Inspection {
    /// Sets the numbers of the recipients for which the rules run next.
    fn decide_for(&self, recipients: Vec<usize>) {
        *self.checks.recipients.locked() = recipients;
    }

    /// Whether a milter has refused the current group, which its first recipient represents.
    async fn has_refused(&self) -> bool {
        let milters = self.checks.milters.lock().await;
        let first_recipient = self.checks.recipients.locked().first().copied();
        let mut refused = milters.iter().flat_map(|(_, result)| &result.refused);
        refused.any(|(number, _)| Some(*number) == first_recipient)
    }

    /// Splits a group of recipients if the milters have treated its members differently.
    async fn split(&self, groups: &mut Groups, group: usize) {
        let milters = self.checks.milters.lock().await;
        if milters.iter().any(|(_, result)| !result.refused.is_empty()) {
            groups.split(group, |recipient| {
                milters
                    .iter()
                    .map(|(_, result)| refusal_name(result, recipient))
                    .collect::<Vec<_>>()
            });
        }
    }
}

/// Returns the name of the verdict with which a milter has refused the recipient with this number.
fn refusal_name(result: &MilterResult, recipient: usize) -> Option<&'static str> {
    let (_, refusal) = result.refused.iter().find(|(number, _)| *number == recipient)?;
    Some(refusal.verdict.name())
}
