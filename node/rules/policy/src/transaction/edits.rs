//! Applies the changes of the envelope that rules and filters want.

use ppsw_base::{JudgedRecipient, Quarantine, Recipient};
use ppsw_mail::{
    AddrSpec,
    message::clean,
    smtp::{
        address::mailbox_fault,
        command::{self, Command, MailParameters},
    },
};

use super::{MailTransaction, RECIPIENTS_MAX};
use crate::{AddressPlace, Edit, EnvelopeAddress, language::guard::Lineage};

/// The maximum length of the reason for a hold. It may come from a filter, and appears in every
/// listing of held messages.
const REASON_CHARS_MAX: usize = 500;

/// Says whether an accepted message is held or discarded, and which label it has.
#[derive(Debug, Default)]
pub struct Disposition {
    pub quarantine: Option<Quarantine>,
    /// Whether some hold needs a person's decision, so that no filter can release the message.
    needs_manual_release: bool,
    pub discard: bool,
    /// Empty if the message has none.
    pub label: String,
}

impl MailTransaction {
    /// Returns what the relay guard must know about the recipients, given the notes `of_session`. An
    /// added recipient without such a note was written by the administrator or by a filter.
    #[must_use]
    pub fn judged(&self, of_session: &[JudgedRecipient]) -> Vec<JudgedRecipient> {
        let is_unjudged = |address: &&String| !of_session.iter().any(|it| it.address == **address);
        let written = self.added.iter().filter(is_unjudged).map(|it| Lineage::WRITTEN.stored(it));
        of_session.iter().cloned().chain(written).collect()
    }

    /// Applies a change of the envelope. Addresses without a domain get `qualify_domain`.
    pub fn apply(&mut self, edit: Edit, disposition: &mut Disposition, qualify_domain: &str) {
        match edit {
            Edit::Hold { reason, score, recheck, is_spam } => {
                // The message counts as held spam only if spam is the reason for all its holds.
                let is_spam =
                    is_spam && disposition.quarantine.as_ref().is_none_or(|it| it.is_spam);
                let quarantine = disposition.hold(reason, score, recheck);
                quarantine.is_spam = is_spam;
            }
            Edit::Discard => disposition.discard = true,
            Edit::Label(label) => disposition.label = label,
            Edit::Sender(EnvelopeAddress { address, parameters }) => {
                let address = qualified(address, qualify_domain);
                if address.is_empty() || disposition.validate_or_hold(&address) {
                    self.facts.sender = address;
                    change_sender_parameters(&mut self.parameters, &parameters);
                }
            }
            Edit::Redirect(address) => {
                if disposition.validate_or_hold(&address) {
                    let given = self.address_for_reports();
                    self.added.push(address.clone());
                    let (notify, original) = self.common_dsn_request();
                    self.recipients = vec![Recipient {
                        address,
                        given,
                        notify,
                        original,
                        ..Recipient::default()
                    }];
                }
            }
            Edit::AddRecipient(EnvelopeAddress { address, parameters }) => {
                let address = qualified(address, qualify_domain);
                let is_new = !self.has_recipient(&address);
                if self.recipients.len() >= RECIPIENTS_MAX {
                    disposition.hold(
                        "filters have added too many recipients".to_owned(),
                        None,
                        None,
                    );
                } else if is_new && disposition.validate_or_hold(&address) {
                    let given = self.address_for_reports();
                    self.added.push(address.clone());
                    self.recipients
                        .push(Recipient { given, ..new_recipient(address, &parameters) });
                }
            }
            Edit::RemoveRecipient(address) => {
                let address = qualified(address, qualify_domain);
                // A milter may have seen the address before it was rewritten.
                let change = self.rewritten.iter().find(|change| {
                    change.place == AddressPlace::EnvelopeRecipient
                        && AddrSpec::new(&change.old).is_same(&address)
                });
                let address = change.map_or(&address, |change| &change.new);
                self.recipients
                    .retain(|recipient| !AddrSpec::new(&recipient.address).is_same(address));
            }
            // The driver applies these, because only it has the content.
            Edit::ReplaceBody(_)
            | Edit::ReplaceTrace(_)
            | Edit::AddField { .. }
            | Edit::InsertField { .. }
            | Edit::ChangeField { .. }
            | Edit::RemoveField { .. }
            | Edit::RemoveFields { .. }
            | Edit::ChangeFields(_)
            | Edit::AuthenticationResults => {}
        }
    }

    fn has_recipient(&self, address: &str) -> bool {
        let meaning = AddrSpec::new(address).meaning();
        self.recipients
            .iter()
            .any(|recipient| AddrSpec::new(&recipient.address).meaning() == meaning)
    }

    /// Returns `NOTIFY` and `ORCPT` for an address that replaces all recipients. If they have asked
    /// for different reports, it gets the default, so that no bounce is withheld.
    fn common_dsn_request(&self) -> (String, String) {
        match self.recipients.first() {
            Some(first) if self.recipients.iter().all(|it| it.notify == first.notify) => {
                (first.notify.clone(), first.original.clone())
            }
            _ => <_>::default(),
        }
    }

    /// Returns the address by which reports name a recipient that the sender has not chosen.
    fn address_for_reports(&self) -> String {
        match self.recipients.first() {
            Some(first) => first.as_given().to_owned(),
            None => self.facts.last_recipient.clone().unwrap_or_default(),
        }
    }
}

impl Disposition {
    /// Holds the message. Of several holds, the first reason and the highest score count. `recheck`
    /// is the filter that can release the message later. Without it, a person must decide.
    fn hold(
        &mut self,
        reason: String,
        score: Option<i32>,
        recheck: Option<String>,
    ) -> &mut Quarantine {
        let reason: String = clean(&reason).chars().take(REASON_CHARS_MAX).collect();
        self.needs_manual_release |= recheck.is_none();
        let quarantine =
            self.quarantine.get_or_insert_with(|| Quarantine { reason, ..<_>::default() });
        quarantine.score = quarantine.score.max(score);
        // `unchecked` lists the filters that release the message if a later check finds nothing.
        quarantine.unchecked.extend(recheck);
        quarantine.unchecked.dedup();
        if self.needs_manual_release {
            quarantine.unchecked.clear();
        }
        quarantine.is_spam = false;
        quarantine
    }

    /// Whether an address from a rule or a filter is valid. If it is not, this also holds the
    /// message for a person to review.
    fn validate_or_hold(&mut self, address: &str) -> bool {
        let fault = mailbox_fault(address);
        if let Some(fault) = &fault {
            self.hold(format!("a rule or filter wants to use {address:?}: {fault}"), None, None);
        }
        fault.is_none()
    }
}

/// Adds a domain to an address that has none, unless it is the null sender.
fn qualified(address: String, domain: &str) -> String {
    match AddrSpec::new(&address).parts() {
        None if !address.is_empty() => format!("{address}@{domain}"),
        _ => address,
    }
}

/// Applies `RET` and `ENVID`. The other parameters describe the client's transfer, which is over.
fn change_sender_parameters(current: &mut MailParameters, words: &[String]) {
    for word in words {
        // Wrap the parameter in a dummy command, so that the SMTP parser can read it.
        match command::parse(format!("MAIL FROM:<> {word}").as_bytes(), false) {
            Ok(Command::Mail { parameters, .. }) if parameters.envelope_id.is_some() => {
                current.envelope_id = parameters.envelope_id;
            }
            Ok(Command::Mail { parameters, .. }) if parameters.return_headers_only.is_some() => {
                current.return_headers_only = parameters.return_headers_only;
            }
            _ => tracing::warn!("a filter's {word:?} is ignored: expected RET or ENVID"),
        }
    }
}

/// Returns a recipient that a filter adds, with its `NOTIFY` and `ORCPT`.
fn new_recipient(address: String, words: &[String]) -> Recipient {
    let mut recipient = Recipient { address, ..Recipient::default() };
    for word in words {
        match command::parse(format!("RCPT TO:<postmaster> {word}").as_bytes(), false) {
            Ok(Command::Rcpt { parameters, .. }) => {
                recipient.notify = parameters.notify.unwrap_or(recipient.notify);
                recipient.original = parameters.original.unwrap_or(recipient.original);
            }
            _ => tracing::warn!("a filter's {word:?} is ignored: expected NOTIFY or ORCPT"),
        }
    }
    recipient
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_of_filters_are_used_if_they_are_valid() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let added = new_recipient("a@x".to_owned(), &words("notify=NEVER X=1 ORCPT=rfc822;b@x"));
        assert_eq!([added.notify, added.original], ["NEVER", "rfc822;b@x"]);
        let given = || MailParameters { size: Some(7), ..MailParameters::default() };
        let mut known = given();
        change_sender_parameters(&mut known, &words("SIZE=1 ENVID=e RET=HDRS RET=NONE"));
        let envelope_id = Some("e".to_owned());
        assert_eq!(
            known,
            MailParameters { return_headers_only: Some(true), envelope_id, ..given() }
        );
    }
}
