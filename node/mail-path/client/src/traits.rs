//! Interfaces through which a transaction uses its caller.

use async_trait::async_trait;
use bytes::Bytes;
use hyper::StatusCode;
use ppsw_spool::{log::LogError, queue::BodySource};
use zeroize::Zeroizing;

use super::envelope::DeliveryAnswer;

/// Stops a transaction when this node loses its right to deliver the message.
///
/// That right is the lease of the leader of the message's partition. The *final dot* ends the data
/// in SMTP, and cannot be taken back. The attempt mark is written before it.
#[async_trait]
pub trait Fence: Send + Sync {
    /// Whether this node may still deliver. Checked directly before the final dot.
    fn holds(&self) -> bool;
    /// Waits until the attempt mark is in the log and any gap in the lease is over. Call this
    /// before the final dot. Returns false if the mark is not in the log, and nothing may be sent.
    async fn begun(&self) -> bool;
    /// Whether all addresses of the transaction are still to be delivered. Also checked directly
    /// before the final dot, because the outcome of a former leader may arrive late.
    fn is_open(&self) -> bool;
    /// Waits until the fence no longer holds.
    async fn broken(&self);
    /// Called before each transaction with the answers so far, so that deliveries can be recorded.
    /// The transaction begins when this returns.
    async fn settled(&self, _sent: &[DeliveryAnswer]) {}
}

/// The response to a form, which may contain secrets.
pub struct FormAnswer {
    pub status: StatusCode,
    pub content: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for FormAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FormAnswer").field("status", &self.status).finish_non_exhaustive()
    }
}

/// Sends forms to web servers.
#[async_trait]
pub trait SendForm: Send + Sync + 'static {
    /// Sends a form, and returns the response, whatever its status is. Trusts the CAs in `ca_pem`,
    /// or the public ones if it is empty.
    ///
    /// # Errors
    /// Why there is no response.
    async fn send_form(&self, url: &str, form: &str, ca_pem: &str) -> Result<FormAnswer, String>;
}

/// A message that is held in memory as one chunk. It becomes `None` once it has been read.
pub struct InMemoryBody(pub Option<Bytes>);

#[async_trait]
impl BodySource for InMemoryBody {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        Ok(self.0.take().filter(|content| !content.is_empty()))
    }
}

/// Fence for programs that lead no partition, so that nothing can revoke their right to send.
pub struct NoFence;

#[async_trait]
impl Fence for NoFence {
    fn holds(&self) -> bool {
        true
    }
    async fn begun(&self) -> bool {
        true
    }
    fn is_open(&self) -> bool {
        true
    }
    async fn broken(&self) {
        std::future::pending().await
    }
}
