//! Checks SPF in the background, from `RCPT` on, so that it does not delay the reply to the message.

use std::{fmt, net::IpAddr, panic::resume_unwind, sync::Arc};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use ppsw_base::AuthResult;
use ppsw_mail::{canonical, canonical_address};
use ppsw_policy::dns::Dns;
use ppsw_sender_auth::spf::{self, Query, Spf, SpfResult};
use ppsw_sys::contain;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

use super::Records;

/// The sender of a message, as the client has given it.
#[derive(Clone, Debug)]
pub struct Sender {
    pub client: IpAddr,
    pub helo: String,
    /// Empty for a bounce.
    pub address: String,
}

/// A check that is running or has ended. It stops when its last clone is dropped.
#[derive(Clone)]
pub struct SpfCheck(Shared<BoxFuture<'static, Spf>>);

impl SpfCheck {
    /// Starts the check in a task of its own.
    pub fn start(dns: Arc<dyn Dns>, sender: Sender) -> Self {
        let task = tokio::spawn(contain::inherit(check(dns, sender).boxed()));
        let result = AbortOnDropHandle::new(task).map(|joined| joined.unwrap_or_else(interrupted));
        Self(result.boxed().shared())
    }

    /// Prepares a check that runs only if its result is asked for.
    pub fn when_needed(dns: Arc<dyn Dns>, sender: Sender) -> Self {
        Self(async move { Box::pin(check(dns, sender)).await }.boxed().shared())
    }

    pub(super) async fn result(&self) -> Spf {
        self.0.clone().await
    }

    /// Returns the result as envelopes record it.
    pub async fn outcome(&self) -> AuthResult {
        super::finding::spf(&self.result().await).result
    }
}

/// Returns the result of a check whose task was cancelled. A panic is passed on to the caller.
fn interrupted(error: JoinError) -> Spf {
    if let Ok(panic) = error.try_into_panic() {
        resume_unwind(panic);
    }
    Spf {
        result: SpfResult::TempError,
        domain: String::new(),
        is_helo: false,
        why: "this node is stopping".to_owned(),
    }
}

async fn check(dns: Arc<dyn Dns>, sender: Sender) -> Spf {
    let helo = canonical(&sender.helo);
    let address = canonical_address(&sender.address);
    let client = sender.client.to_canonical();
    let query = Query { client, helo: &helo, sender: &address };
    spf::check(&Records(&*dns), query).await
}

impl fmt::Debug for SpfCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SpfCheck").field(&self.0.peek()).finish()
    }
}
