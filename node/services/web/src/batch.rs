//! Collects the subscriptions to a list that arrive while an earlier one is being saved. After a
//! post, hundreds of people may leave at once, and reading the members of a large list takes longer
//! than the rest of a change.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;
use tokio::sync::oneshot;

use crate::cluster::WriteError;

/// The most requests in one batch. More would not fit into one edit of the journal.
const BATCH_MAX: usize = 100;

/// An address that joins or leaves a list.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) address: String,
    pub(crate) is_member: bool,
}

/// A subscription, and the channel on which its request waits for the result.
type PendingRequest = (Subscription, oneshot::Sender<Result<(), WriteError>>);

/// The unsaved subscriptions of one list.
#[derive(Default)]
struct Queue {
    waiting: Mutex<Vec<PendingRequest>>,
    /// Held while a batch is being saved.
    saving: tokio::sync::Mutex<()>,
}

/// The queues of the lists that are being changed, by the name of the list.
#[derive(Default)]
pub(crate) struct Batches(Mutex<HashMap<String, Arc<Queue>>>);

impl Batches {
    /// Waits until a subscription is saved, either by this call of `save` or by that of another
    /// request.
    pub(crate) async fn submit<F: Future<Output = Result<(), WriteError>>>(
        &self,
        list: &str,
        subscription: Subscription,
        save: impl Fn(Vec<Subscription>) -> F,
    ) -> Result<(), WriteError> {
        let queue = self.queue(list);
        loop {
            let (sender, mut receiver) = oneshot::channel();
            queue.waiting.locked().push((subscription.clone(), sender));

            // Until its own result arrives, each request takes turns at saving the oldest batch.
            let outcome = loop {
                let _saving_guard = tokio::select! {
                    biased;
                    outcome = &mut receiver => break outcome,
                    guard = queue.saving.lock() => guard,
                };
                let (batch, result_senders): (Vec<_>, Vec<_>) = {
                    let mut waiting = queue.waiting.locked();
                    let count = waiting.len().min(BATCH_MAX);
                    waiting.drain(..count).unzip()
                };
                let batch_result = save(batch).await;
                for result_sender in result_senders {
                    // Sending fails only if the waiting request has been cancelled.
                    let _ = result_sender.send(batch_result.clone());
                }
            };

            // The channel closes without a result if the request that was saving the batch was
            // cancelled. The subscription is then queued again.
            if let Ok(result) = outcome {
                return result;
            }
        }
    }

    /// Returns the queue of a list, and forgets the queues that no request uses any more.
    fn queue(&self, list: &str) -> Arc<Queue> {
        let mut queues = self.0.locked();
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        Arc::clone(queues.entry(list.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    fn leaving(number: usize) -> Subscription {
        Subscription { address: number.to_string(), is_member: false }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_saved_together_even_if_one_is_cancelled() {
        let (batches, saved) = (Batches::default(), Mutex::new(Vec::new()));
        let save = |batch: Vec<Subscription>| {
            let saved = &saved;
            async move {
                sleep(Duration::from_secs(2)).await;
                saved.locked().push(batch.len());
                Ok(())
            }
        };
        // The second request saves the first large batch, and is cancelled in the middle of it.
        let patience = |number| Duration::from_secs(if number == 1 { 3 } else { 60 });
        let all = (0..151).map(|n| timeout(patience(n), batches.submit("l", leaving(n), save)));
        let done = join_all(all).await.into_iter().filter(|result| *result == Ok(Ok(())));
        assert_eq!(done.count(), 150);
        let saved = saved.locked();
        assert!(saved.iter().sum::<usize>() == 150 && saved.len() <= 4, "{saved:?}");
    }
}
