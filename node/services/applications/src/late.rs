//! Reads the bounces and complaints that arrive after another server has accepted a message.
//!
//! Only a signed token links a report to a recipient, so a stranger can report nothing but the
//! copies that they have got. What matches no copy goes to the postmaster.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt as _;
use ppsw_base::{Envelope, EventKind, MessageId, Origin, Recipient, Status, Submission, UnixMs};
use ppsw_client::{diagnostic::Diagnostic, envelope::RecipientResult};
use ppsw_deliver::{
    attempt::loops::LoopGuard,
    content::derived::Parent,
    reports::events::Event,
    traits::{ApplicationProgram as _, ListResult, retry_soon},
};
use ppsw_list_rules::{
    Automatic, Received, ReportedFailure, is_from_mail_system, reported_failure,
};
use ppsw_log_search::{Collected, MessageHistory};
use ppsw_mail::{
    AddrSpec,
    message::{MediaType, header_and_body},
    smtp::scope::names_dead_mailbox,
};
use ppsw_policy::{accounts::Application, return_path::TrackedCopy};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{BodyReader, QueuedMessage, Replica};
use ppsw_sys::blocking;
use tokio::time::timeout;

use crate::Applications;

const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a report waits for a node that may know its message, and does not answer.
const HISTORY_WAIT: Duration = Duration::from_secs(6 * 3_600);

/// The most bytes of a stranger's text in an event.
const REPLY_BYTES_MAX: usize = 1_000;

/// Marks the copy for the postmaster, whose address may lead back here.
const PASSED_ON: &str = "applications";

/// The meaning of a message to a return path, or to `complaints`.
#[derive(Debug, PartialEq, Eq)]
enum Report {
    /// It has the value of `CFBL-Feedback-ID`, if the report quotes that field.
    Complaint(Option<String>),
    Failure(ReportedFailure),
    /// A warning of a delay, a receipt or an automatic reply.
    Automatic,
    Other,
}

impl Report {
    fn read(sender: &str, content: &[u8]) -> Self {
        let (header, body) = header_and_body(content);
        let is_feedback = |kind: &str| kind.eq_ignore_ascii_case("feedback-report");
        if MediaType::of(header).parameter("report-type").is_some_and(is_feedback) {
            let kind = quoted_value(body, "Feedback-Type").map(|kind| kind.to_ascii_lowercase());
            return match kind.as_deref() {
                Some("abuse" | "fraud" | "other") => {
                    Self::Complaint(quoted_value(body, "CFBL-Feedback-ID"))
                }
                _ => Self::Other,
            };
        }
        if !is_from_mail_system(sender) && Received::read(content).automatic < Automatic::Generated
        {
            return Self::Other;
        }
        reported_failure(content).map_or(Self::Automatic, Self::Failure)
    }
}

/// Returns the first word of the first field with this name that any part of a report contains.
fn quoted_value(body: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    let mut lines = text.lines();
    let value = lines.find_map(|line| {
        let (found, value) = line.split_once(':')?;
        found.eq_ignore_ascii_case(name).then_some(value)
    })?;
    let folded = lines.take_while(|line| line.starts_with([' ', '\t']));
    std::iter::once(value).chain(folded).flat_map(str::split_whitespace).next().map(str::to_owned)
}

impl Applications {
    pub(crate) async fn read_late_report(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        address: &str,
        content: Bytes,
    ) -> ListResult {
        let later = |why: String| ListResult::from(retry_soon(message, self.now(), why));
        let configuration = self.configuration();
        if !configuration.can_verify_tokens() {
            return later("this node has not loaded the cluster's secrets yet".to_owned());
        }
        let sender = message.envelope.sender.clone();
        let report = blocking::run(move || Report::read(&sender, &content)).await;
        let named = configuration.tracked_copy(AddrSpec::new(address).local());
        let (copy, failure) = match (report, named) {
            (Report::Complaint(token), _) => {
                (named.or_else(|| configuration.tracked_copy(&token?)), None)
            }
            (Report::Failure(failure), _) => (named, Some(failure)),
            (Report::Automatic, Some(_)) => return done("discarded: it reports no failure").into(),
            (Report::Automatic | Report::Other, _) => (None, None),
        };
        let Some(copy) = copy else { return self.pass_to_postmaster(replica, message).await };

        let history = match self.history_of(copy.message).await {
            Ok(history) => history,
            Err(why) if self.now().since(message.envelope.received) < HISTORY_WAIT => {
                return later(why);
            }
            Err(_) => None,
        };
        match history.and_then(|history| self.announce(&history, copy, failure)) {
            Some(result) => result,
            None => self.pass_to_postmaster(replica, message).await,
        }
    }

    /// Returns `None` if no node remembers the message.
    async fn history_of(&self, id: MessageId) -> Result<Option<MessageHistory>, String> {
        let query = pb::MailLogQuery { ids: vec![id.to_string()], limit: 1, ..<_>::default() };
        let search = async {
            let mut pages = self.plane.search_mail_log(query).await.map_err(|it| it.to_string())?;
            let mut found = Collected::default();
            let mut is_complete = true;
            while let Some(page) = pages.next().await {
                found.add(&page.lines);
                is_complete &= page.problems.is_empty() && page.silent.is_empty();
            }
            let history = found.messages.remove(&id.to_string()).and_then(MessageHistory::new);
            match history.filter(|history| !history.user.is_empty()) {
                None if !is_complete => Err(format!("a node that may know {id} has not answered")),
                history => Ok(history),
            }
        };
        let searched = timeout(SEARCH_TIMEOUT, search).await;
        searched.unwrap_or_else(|_| Err(format!("the search for {id} has taken too long")))
    }

    /// Makes the event for a bounce, or without a `failure` for a complaint. Returns `None` if the
    /// application is gone.
    fn announce(
        &self,
        history: &MessageHistory,
        copy: TrackedCopy,
        failure: Option<ReportedFailure>,
    ) -> Option<ListResult> {
        let received: jiff::Timestamp = history.received.parse().ok()?;
        let received = UnixMs(received.as_millisecond().try_into().ok()?);
        let application =
            Application::find(self.configuration().tables(), &history.user)?.application?;
        let submission = Submission {
            application: application.name,
            email_id: copy.email_id,
            wants_events: application.has_webhook,
            from: history.sender.clone(),
            ..Submission::default()
        };
        let recipient = history.recipients.get(copy.recipient as usize)?;
        let mut event = Event {
            kind: EventKind::Complained,
            submission: &submission,
            message_id: &history.message_id,
            received,
            to: &recipient.given,
            text: String::new(),
            reply: None,
            // One member must not stop the mail for all others.
            suppresses: !copy.is_for_group,
        };
        if let Some(ReportedFailure { status, reply, final_recipient }) = failure {
            event.kind = EventKind::Bounced;
            event.suppresses &= names_dead_mailbox(status, &reply);
            // Another mailbox may be just one member of an alias at the other site. Another domain
            // is usually that of its store.
            let mut ours = recipient.led_to.keys().chain([&recipient.given, &recipient.address]);
            event.suppresses &=
                final_recipient.is_none_or(|failed| ours.any(|it| has_local_part_of(it, &failed)));
            let status = status.map(|status| format!(" (status {status})")).unwrap_or_default();
            event.text =
                format!("A server has accepted the message, and returned it later{status}.");
            let reply = without_type(&reply);
            let reply = reply[..reply.floor_char_boundary(REPLY_BYTES_MAX)].to_owned();
            // The reply would reveal the address of a member.
            event.reply = Some(reply).filter(|reply| !reply.is_empty() && !copy.is_for_group);
        }
        if !submission.wants_events && !event.suppresses {
            return None;
        }
        let answer = done(&format!("{} for {} of {}", event.kind.name(), event.to, history.id));
        Some(ListResult { answer, new_messages: vec![self.write_event(&event)?] })
    }

    async fn pass_to_postmaster(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
    ) -> ListResult {
        let incoming = &message.envelope;
        if incoming.origin.protocol == PASSED_ON {
            let text = "mail loop: the postmaster's address leads to the applications router";
            return RecipientResult::Failed(Diagnostic::local(Status::LOOP, text)).into();
        }
        let address = format!("postmaster@{}", self.configuration().options().qualify_domain);
        let answer = done(&format!("matches no message, and is passed to {address}"));
        let envelope = Envelope {
            recipients: vec![Recipient { address, ..Recipient::default() }],
            origin: Origin { protocol: PASSED_ON.into(), ..incoming.origin.clone() },
            received: self.now(),
            replaced: Vec::new(),
            // The reader puts these fields before the content.
            prepend: Bytes::new(),
            application: None,
            ..incoming.clone()
        };
        let copy = async {
            let id = self.plane.spool().new_id().ok_or("this node cannot create messages")?;
            let loops = &LoopGuard::new(&self.plane.cluster_id());
            let mut content = BodyReader::new(Arc::clone(replica), message);
            let derived =
                Parent { replica, message, loops }.derive(id, envelope, &mut content).await;
            derived.map_err(|error| error.to_string())
        };
        match copy.await {
            Ok(copy) => ListResult { answer, new_messages: vec![copy] },
            Err(why) => retry_soon(message, self.now(), why).into(),
        }
    }
}

fn has_local_part_of(address: &str, other: &str) -> bool {
    let [one, other] = [address, other].map(|it| AddrSpec::new(it).key());
    AddrSpec::new(&one).local() == AddrSpec::new(&other).local()
}

/// Removes the type with which a `Diagnostic-Code` begins, such as `smtp;`.
fn without_type(code: &str) -> &str {
    let is_type = |word: &str| word.chars().all(|c| c.is_ascii_alphabetic() || c == '-');
    code.split_once(';').filter(|(first, _)| is_type(first)).map_or(code, |(_, text)| text.trim())
}

fn done(text: &str) -> RecipientResult {
    RecipientResult::Delivered(text.to_owned().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(kind: &str, fields: &str) -> Vec<u8> {
        format!(
            "From: a@example.org\nContent-Type: multipart/report; report-type={kind}; boundary=b\n\n\
             --b\nContent-Type: message/{kind}\n\n{fields}\n--b\nContent-Type: text/rfc822-headers\n\n\
             cfbl-feedback-id:\n token\n--b--\n"
        )
        .replace('\n', "\r\n")
        .into_bytes()
    }

    #[test]
    fn only_feedback_about_unwanted_mail_is_a_complaint() {
        let read = |kind| Report::read("a@example.org", &report("feedback-report", kind));
        assert_eq!(read("Feedback-Type: abuse"), Report::Complaint(Some("token".to_owned())));
        assert_eq!(read("Feedback-Type: not-spam"), Report::Other);
        assert_eq!(read("Feedback-Type: auth-failure"), Report::Other);
    }

    #[test]
    fn warning_and_replies_are_no_bounces() {
        let status = |action| {
            let fields = format!(
                "\nFinal-Recipient: rfc822; b@example.org\nAction: {action}\nStatus: 5.1.1"
            );
            Report::read("", &report("delivery-status", &fields))
        };
        assert!(matches!(status("failed"), Report::Failure(_)));
        assert_eq!(status("delayed"), Report::Automatic);

        let read = |content: &str| Report::read("b@example.org", content.as_bytes());
        let reply =
            "From: b@example.org\r\nSubject: Re: Your order\r\n\r\nThe delivery has failed.\r\n";
        assert_eq!(read(reply), Report::Other);
        assert_eq!(read(&format!("Auto-Submitted: auto-replied\r\n{reply}")), Report::Automatic);
    }
}
