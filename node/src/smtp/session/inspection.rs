//! Lets rules check a whole message, and applies the changes that they want.

use std::sync::Arc;

use ppsw_control::sync::MutexExt as _;
use ppsw_mail::{
    AddrSpec,
    message::{Authors, Header, MimeScan, clean},
    smtp::address::mailbox_fault,
};
use ppsw_policy::{AddressPlace, Checks, Edit, EnvelopeAddress, Rewriting};
use ppsw_spool::queue::{Authentication, MessageId, Quarantine, Recipient};
use tokio::sync::Mutex;

use super::{
    Session,
    checks::MessageChecks,
    envelope::{Mail, RECIPIENTS_MAX},
    facts::{change_sender_parameters, new_recipient},
    groups::Groups,
};
use crate::{
    auth::verify::{Sender, SenderCheck, Site, SpfCheck},
    shared::daily::{DAY_MS, Subject},
    smtp::{
        content::{Content, Inspected},
        intake::Arrived,
        new_body::NewBody,
    },
};

/// Longest reason of a held message. It may come from a filter, and every list repeats it.
const REASON_CHARS_MAX: usize = 500;

/// A message whose content has arrived.
pub(super) struct Inspection(Arc<MessageChecks>);

/// Changes of a message by rules and filters, besides those of its envelope.
#[derive(Default)]
pub(super) struct Changes {
    /// All fields of the message.
    pub(super) header: Header,
    /// The fields that take the place of our `Received` field.
    pub(super) trace: Option<Vec<u8>>,
    pub(super) quarantine: Option<Quarantine>,
    /// Somebody has to decide about the message.
    for_people: bool,
    pub(super) discard: bool,
    /// Set if a rule or a filter has changed `From`.
    pub(super) authors: Option<Authors>,
    /// Set if a rule has asked for the results.
    pub(super) authentication: Option<Authentication>,
    /// The body that a filter has sent instead, or why it cannot be used.
    pub(super) new_body: Option<Result<NewBody, String>>,
}

impl Session {
    pub(super) fn start_spf(&self, sender: &str) -> SpfCheck {
        SpfCheck::start(Arc::clone(&self.front.eval_context.dns), self.sender(sender))
    }

    fn sender(&self, address: &str) -> Sender {
        Sender {
            client: self.connection.client.ip(),
            helo: self.connection.helo.clone().unwrap_or_default(),
            address: address.to_owned(),
        }
    }

    /// Counts a message for the DMARC reports to the domains of its authors.
    pub(super) fn count_for_reports(
        &self,
        inspection: &Inspection,
        treatment: ppsw_auth::dmarc::Policy,
    ) {
        for row in inspection.0.sender.rows() {
            self.front.dmarc_results.add(Subject {
                day: self.front.clock.now().0 / DAY_MS,
                domain: row.author.clone(),
                host: self.connection.client.ip().to_canonical().to_string(),
                dane: false,
                result: serde_json::to_string(&row.treated(treatment)).unwrap_or_default(),
            });
        }
    }

    /// Prepares the checks of a message, if its rules need any.
    pub(super) fn inspect(
        &self,
        mail: &Mail,
        content: &mut Content,
        id: MessageId,
        body: Result<Arc<dyn Arrived>, String>,
    ) -> Option<Inspection> {
        let Inspected { original, fields, is_header_broken, parts, mut filtering } =
            content.inspected.take()?;
        let server = mail.personality.name.clone();
        // Not started at MAIL if no rule needed it then. The policy may have changed since.
        let dns = Arc::clone(&self.front.eval_context.dns);
        let spf = match &mail.spf {
            Some(spf) => spf.clone(),
            None => SpfCheck::when_needed(Arc::clone(&dns), self.sender(&mail.transaction.sender)),
        };
        let header = [std::mem::take(&mut content.added).as_bytes(), &fields].concat();
        let mut received = String::new();
        if body.is_ok() || filtering.needs_raw_header {
            received = self.trace(mail, id, &self.origin(mail), self.front.clock.now());
        }
        if let Ok(body) = &body {
            filtering.scan(&[received.as_bytes(), &header].concat(), body);
        }
        let policy = self.policy();
        let reports = policy.options().dmarc_report_sender.is_some();
        let trusts = Arc::new(move |domain: &str| policy.trusts_sealer(domain));
        let site =
            Site { dns, server: server.clone(), trusts, now: self.front.clock.now(), reports };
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
        Some(Inspection(Arc::new(checks)))
    }
}

impl Inspection {
    pub(super) fn checks(&self) -> Arc<dyn Checks> {
        Arc::clone(&self.0) as Arc<dyn Checks>
    }

    /// Returns the fields of the message, before any changes.
    pub(super) fn header(&self) -> Vec<u8> {
        self.0.header.as_bytes().to_vec()
    }

    /// Copies a body, as a new message.
    pub(super) async fn copy(&self, body: &dyn Arrived) -> Result<NewBody, String> {
        self.0.filtering.new_bodies.copy(body).await
    }

    /// Copies the body that a filter has sent.
    pub(super) async fn copy_new_body(&self, filter: &str) -> Result<NewBody, String> {
        let body = self.0.filtering.new_bodies.so_far(filter).await?;
        self.copy(&*body).await
    }

    /// Whether rules may ask a milter.
    pub(super) fn has_milters(&self) -> bool {
        self.0.filtering.has_milters()
    }

    /// Names the recipients for which the rules run next.
    pub(super) fn decide_for(&self, recipients: Vec<usize>) {
        *self.0.recipients.locked() = recipients;
    }

    /// Splits a group if milters have treated its members differently. Returns whether they have.
    pub(super) async fn split(&self, groups: &mut Groups, group: usize) -> bool {
        let milters = self.0.milters.lock().await;
        let fate = |number: usize| {
            let refusals = milters.iter().map(|(_, opinion)| {
                let refused = opinion.refused.iter().find(|(refused, _)| *refused == number);
                refused.map(|(_, refusal)| refusal.verdict.name())
            });
            refusals.collect::<Vec<_>>()
        };
        milters.iter().any(|(_, opinion)| !opinion.refused.is_empty()) && groups.split(group, fate)
    }

    /// Applies changes to the envelope, and returns the others. Addresses without a domain get
    /// `qualify_domain`.
    pub(super) async fn apply(
        &self,
        edits: Vec<Edit>,
        mail: &mut Mail,
        rewritten: &[Rewriting],
        qualify_domain: &str,
    ) -> Changes {
        let qualified = |address: String| match AddrSpec::new(&address).parts() {
            None if !address.is_empty() => format!("{address}@{qualify_domain}"),
            _ => address,
        };
        let Self(checks) = self;
        let mut changes = Changes { header: checks.header.clone(), ..Changes::default() };
        let changes_author = edits.iter().any(changes_author);
        let is_sealable = edits.contains(&Edit::AuthenticationResults);
        for edit in edits {
            if checks.change_header(&mut changes.header, &edit).await {
                continue;
            }
            match edit {
                Edit::ReplaceBody(filter) => {
                    changes.new_body = Some(checks.filtering.new_bodies.take(&filter).await);
                }
                Edit::Hold { reason, score, recheck, is_spam } => {
                    let is_spam =
                        is_spam && changes.quarantine.as_ref().is_none_or(|it| it.is_spam);
                    changes.hold(reason, score, recheck).is_spam = is_spam;
                }
                Edit::ReplaceTrace(fields) => changes.trace = Some(fields),
                Edit::Discard => changes.discard = true,
                Edit::Sender(EnvelopeAddress { address, parameters }) => {
                    let address = qualified(address);
                    if address.is_empty() || changes.is_usable(&address) {
                        mail.transaction.sender = address;
                        change_sender_parameters(&mut mail.parameters, &parameters);
                    }
                }
                Edit::Redirect(address) => {
                    if changes.is_usable(&address) {
                        mail.recipients = vec![Recipient { address, ..Recipient::default() }];
                    }
                }
                Edit::AddRecipient(EnvelopeAddress { address, parameters }) => {
                    let address = qualified(address);
                    let is_new = !mail.recipients.iter().any(|known| known.address == address);
                    if mail.recipients.len() >= RECIPIENTS_MAX {
                        changes.hold(
                            "filters have added too many recipients".to_owned(),
                            None,
                            None,
                        );
                    } else if is_new && changes.is_usable(&address) {
                        mail.recipients.push(new_recipient(address, &parameters));
                    }
                }
                Edit::RemoveRecipient(address) => {
                    let address = qualified(address);
                    // A milter may have seen the address before it was rewritten.
                    let change = rewritten.iter().find(|change| {
                        change.place == AddressPlace::EnvelopeRecipient
                            && AddrSpec::new(&change.old).is_spelled_like(&address)
                    });
                    let address = change.map_or(&address, |change| &change.new);
                    mail.recipients
                        .retain(|known| !AddrSpec::new(&known.address).is_spelled_like(address));
                }
                // A change of the header, see above.
                Edit::AddField { .. }
                | Edit::InsertField { .. }
                | Edit::ChangeField { .. }
                | Edit::RemoveField { .. }
                | Edit::RemoveFields { .. }
                | Edit::ChangeFields(_)
                | Edit::AuthenticationResults => {}
            }
        }
        changes.authors = changes_author.then(|| Authors::of(changes.header.as_bytes()));
        changes.authentication = checks.sender.authentication(is_sealable);
        changes
    }
}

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

impl Changes {
    /// The first reason counts, and the highest score. `recheck` is the filter that can release the
    /// message later. Without it, people must decide.
    fn hold(
        &mut self,
        reason: String,
        score: Option<i32>,
        recheck: Option<String>,
    ) -> &mut Quarantine {
        let reason: String = clean(&reason).chars().take(REASON_CHARS_MAX).collect();
        self.for_people |= recheck.is_none();
        let quarantine =
            self.quarantine.get_or_insert_with(|| Quarantine { reason, ..<_>::default() });
        quarantine.score = quarantine.score.max(score);
        quarantine.unchecked.extend(recheck);
        quarantine.unchecked.dedup();
        if self.for_people {
            quarantine.unchecked.clear();
        }
        quarantine.is_spam = false;
        quarantine
    }

    /// Checks an address that a rule or a filter wants to use. If it is invalid, people must decide.
    fn is_usable(&mut self, address: &str) -> bool {
        let fault = mailbox_fault(address);
        if let Some(fault) = &fault {
            self.hold(format!("a rule or filter wants to use {address:?}: {fault}"), None, None);
        }
        fault.is_none()
    }
}
