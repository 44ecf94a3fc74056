//! Delivery to the addresses of mailing lists, which this node handles itself, one address at a time.

use std::{sync::Arc, time::Duration};

use ppsw_spool::queue::{BodyReader, QueuedMessage, Replica};

use super::{context::DeliveryContext, lease::Lease, plan::Delivery, traits::Processed};
use crate::{
    client::{
        envelope::{Answer, Sent},
        tls::Encryption,
        traits::Fence,
    },
    limits::HEADER_BYTES_MAX,
};

/// Largest message for a list. The whole message is in memory while it is changed.
const LIST_BYTES_MAX: usize = (50 << 20) + HEADER_BYTES_MAX;

/// Gives a message to the list program for the only address of a delivery.
pub(super) async fn list(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    delivery: &Delivery,
    fence: &Lease<'_>,
) -> Vec<Sent> {
    let clock = &context.parts.clock;
    let begin = clock.instant();
    let Processed { answer, made } = run(context, replica, message, delivery, fence).await;
    let time = clock.instant().saturating_duration_since(begin);
    vec![Sent { made, time, ..Sent::new(answer) }]
}

async fn run(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    delivery: &Delivery,
    fence: &Lease<'_>,
) -> Processed {
    if message.size > LIST_BYTES_MAX as u64 {
        let text = format!("5.3.4 lists take at most {} MiB", LIST_BYTES_MAX >> 20);
        return Processed::from(Answer::Failed(text));
    }
    let mut content = Vec::new();
    let mut body = BodyReader::new(Arc::clone(replica), message);
    loop {
        match body.next().await {
            Ok(Some(bytes)) => content.extend_from_slice(&bytes),
            Ok(None) => break,
            Err(error) => return Processed::from(Answer::Unread(error.to_string())),
        }
    }
    let begun = tokio::select! {
        begun = fence.begun() => begun,
        () = fence.broken() => false,
    };
    if !begun || !fence.is_open() || !fence.holds() {
        return Processed::from(Answer::Fenced);
    }
    let address = delivery.addresses.first().map_or("", |address| address.rcpt.address.as_str());
    context.parts.lists.process(message, address, content).await
}

impl Sent {
    /// An answer that came from no host.
    pub(super) fn new(answer: Answer) -> Self {
        Self {
            answer,
            host: None,
            mx: None,
            time: Duration::ZERO,
            notifies: false,
            encryption: Encryption::default(),
            output: String::new(),
            made: Vec::new(),
        }
    }
}
