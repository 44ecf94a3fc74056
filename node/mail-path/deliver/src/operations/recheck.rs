//! Checks held messages that a filter could not check when they arrived. The node that leads a
//! message does it, and the log keeps the result, so that no other node has to repeat it.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::ControlFlow,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, stream};
use ppsw_base::{Origin, Quarantine};
use ppsw_filter::{Facts, Filters};
use ppsw_interface::{QueueAction, Verb};
use ppsw_observe::maillog::{MailLog, OperatorEvent};
use ppsw_policy::{Configuration, Edit, EnvelopeAddress, Filter, FilterResult, Verdict};
use ppsw_spool::queue::{MessageState, Partition, QueuedMessage, Spool};
use ppsw_sys::limits::OPERATE_TIMEOUT;
use tokio::{sync::watch, time::sleep};

use crate::Deliverer;

/// Pause between two rounds.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Messages that are checked at once, so that filters have time for new mail.
const CHECKED_AT_ONCE: usize = 4;

/// The name under which the mail log shows releases and verdicts.
const ACTOR_IN_LOG: &str = "ppswd";

/// Filters get this address if the envelope has none.
const UNKNOWN_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The background task that repeats the checks, and releases the messages that pass them.
pub struct Rechecker {
    pub host_name: String,
    pub spool: Spool,
    pub deliverer: Deliverer,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub filters: Filters,
    pub log: MailLog,
}

/// The result of a new check by the filters.
enum RecheckResult {
    /// All filters accept the message. The text joins their explanations, for the mail log.
    Clean(String),
    /// People have to decide.
    Suspicious(Quarantine),
    /// A filter is still not available, or the message cannot be read.
    RetryLater,
}

impl Rechecker {
    /// Checks the waiting messages at regular intervals. Never returns.
    pub async fn run(self) {
        loop {
            sleep(RECHECK_INTERVAL).await;
            for partition in self.spool.partitions() {
                if partition.may_deliver() {
                    self.recheck_partition(&partition).await;
                }
            }
        }
    }

    /// Checks all messages of a partition, until a filter is not available.
    async fn recheck_partition(&self, partition: &Partition) {
        let waiting = partition.for_review().filter(|message| !pending_filters(message).is_empty());
        let checked = stream::iter(waiting)
            .map(|message| async move { self.recheck(partition, &message).await })
            .buffer_unordered(CHECKED_AT_ONCE);
        let mut checked = pin!(checked);
        while checked.next().await == Some(ControlFlow::Continue(())) {}
    }

    /// Checks one message and records the result. Ends the round if a filter is not available.
    async fn recheck(&self, partition: &Partition, message: &QueuedMessage) -> ControlFlow<()> {
        let check = pin!(self.scan_message(partition, message));
        // There is no result if the check has panicked, or is put off because the message may have
        // caused an earlier crash.
        let Some(checked) = self.deliverer.contain(partition, message.id, check).await else {
            return ControlFlow::Continue(());
        };
        let recorded = match checked {
            RecheckResult::Clean(reason) => {
                let action = QueueAction {
                    verb: Verb::ReleaseQuarantined,
                    by: ACTOR_IN_LOG.to_owned(),
                    reason,
                };
                self.deliverer.operate(partition, message.id, &[], &action).await
            }
            RecheckResult::Suspicious(quarantine) => {
                let reason = quarantine.reason.clone();
                let judged = partition.judge(message.id, &quarantine, OPERATE_TIMEOUT).await;
                let recorded = crate::into_result(judged).map_err(|error| error.to_string());
                if recorded.is_ok() {
                    self.log.operated(&OperatorEvent {
                        id: message.id,
                        verb: Verb::Hold.past(),
                        by: ACTOR_IN_LOG,
                        reason: &reason,
                        addresses: &[],
                        to: None,
                    });
                }
                recorded
            }
            RecheckResult::RetryLater => return ControlFlow::Break(()),
        };
        if let Err(error) = recorded {
            // The next round tries it again.
            tracing::warn!(id = %message.id, "cannot record the result of a check: {error}");
        }
        ControlFlow::Continue(())
    }

    /// Asks the pending filters in order, and stops at the first that objects or is unavailable.
    async fn scan_message(&self, partition: &Partition, message: &QueuedMessage) -> RecheckResult {
        let configuration = Arc::clone(&self.configuration.borrow());
        let inspection = configuration.inspects_content(&message.envelope.origin.personality);
        let filters = inspection.unwrap_or_default().filters;
        let facts = Arc::new(self.facts_for_filters(message));
        let mut explanations = Vec::new();

        for name in pending_filters(message) {
            let Some(filter) = filters.iter().find(|filter| filter.name == *name) else {
                let reason = format!("{name}: not checked, and the policy has no such filter now");
                return RecheckResult::Suspicious(Quarantine { reason, ..Quarantine::default() });
            };
            let Some(filter_result) = self.ask_filter(filter, &facts, partition, message).await
            else {
                return RecheckResult::RetryLater;
            };
            if matches!(filter_result.verdict, Verdict::Defer(_))
                || filter_result.edits.iter().any(is_hold_for_recheck)
            {
                return RecheckResult::RetryLater;
            }

            let demands_hold =
                filter_result.edits.iter().any(|edit| matches!(edit, Edit::Hold { .. }));
            if filter_result.verdict != Verdict::Accept || filter_result.found_spam || demands_hold
            {
                let reason = filter_result.why;
                let score = filter_result.score;
                return RecheckResult::Suspicious(Quarantine {
                    reason,
                    score,
                    ..Quarantine::default()
                });
            }
            explanations.push(filter_result.why);
        }
        RecheckResult::Clean(explanations.join("; "))
    }

    /// Streams the message to one filter. Returns `None` if the message cannot be read now.
    async fn ask_filter(
        &self,
        filter: &Arc<Filter>,
        facts: &Arc<Facts>,
        partition: &Partition,
        message: &QueuedMessage,
    ) -> Option<FilterResult> {
        let mut scan = self.filters.begin(filter, facts, &message.envelope.prepend);
        let mut body = partition.body(message);
        loop {
            match body.next().await {
                Ok(Some(bytes)) => {
                    let needs_more = scan.add(&bytes).await;
                    if !needs_more {
                        break;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(id = %message.id, %error, "cannot read a held message");
                    return None;
                }
            }
        }
        scan.end().await;
        Some(scan.filter_result().await)
    }

    /// Reconstructs the facts of the original SMTP session from the envelope.
    fn facts_for_filters(&self, message: &QueuedMessage) -> Facts {
        let envelope = &message.envelope;
        let Origin { client, client_name, helo, server, authenticated, tls, .. } = &envelope.origin;
        Facts {
            host_name: self.host_name.clone(),
            service_name: self.host_name.clone(),
            id: message.id.to_string(),
            client: client.parse().unwrap_or(UNKNOWN_ADDRESS),
            client_name: non_empty(client_name),
            helo: helo.clone(),
            server: server.parse().unwrap_or(UNKNOWN_ADDRESS),
            user: non_empty(authenticated).map(|user| (user, "PLAIN")),
            tls: non_empty(tls),
            certificate: None,
            sender: EnvelopeAddress::new(&envelope.sender),
            recipients: envelope
                .recipients
                .iter()
                .map(|to| EnvelopeAddress::new(&to.address))
                .collect(),
        }
    }
}

/// Returns the filters that have to check a message before it is delivered.
fn pending_filters(message: &QueuedMessage) -> &[String] {
    match &message.envelope.quarantine {
        Some(quarantine) if message.state == MessageState::Held => &quarantine.unchecked,
        _ => &[],
    }
}

fn is_hold_for_recheck(edit: &Edit) -> bool {
    matches!(edit, Edit::Hold { recheck: Some(_), .. })
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}
