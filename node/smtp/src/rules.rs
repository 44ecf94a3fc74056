//! The configuration, as sessions use it.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_policy::{Configuration, Connection, Decision, EvaluationContext, Stage, Transaction};
use ppsw_shared::grace::Grace;

/// Provides the current configuration, which may change between two commands.
#[async_trait]
pub trait Rules: Send + Sync + 'static {
    fn current(&self) -> Arc<Configuration>;

    /// Returns the current grace period, if any, and the running configuration. A grace period
    /// follows the push of a new configuration. While it lasts, refusals that the push has caused
    /// are temporary, so that a mistake can be rolled back without losing mail.
    fn grace(&self) -> Option<(Arc<Grace>, Arc<Configuration>)> {
        None
    }

    /// Runs the rules of one stage.
    async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        self.current().check(stage, connection, transaction, eval_context).await
    }
}
