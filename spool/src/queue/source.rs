//! The content of a message, whether it comes from the log or is made on the way.

use async_trait::async_trait;
use bytes::Bytes;

use super::BodyReader;
use crate::log::LogError;

/// The bytes of one message, in order.
#[async_trait]
pub trait BodySource: Send {
    /// Returns the next bytes; `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, LogError>;
}

#[async_trait]
impl BodySource for BodyReader {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        Self::next(self).await
    }
}
