//! Notifies the service manager (sd_notify(3)). Without one, nothing happens.

use std::time::Duration;

use sd_notify::NotifyState;

/// Reports that the node accepts mail.
pub fn ready() {
    notify(&[NotifyState::Ready]);
}

/// Reports that the node is stopping, after its running work.
pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Reports regularly that the node's event loop works, until the future is dropped. If the node
/// hangs, the service manager kills it, and other nodes take over its queue.
pub async fn watchdog() {
    let Some(limit) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        notify(&[NotifyState::Watchdog]);
        tokio::time::sleep((limit / 3).max(Duration::from_millis(10))).await;
    }
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
