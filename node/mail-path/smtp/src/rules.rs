//! The configuration, as sessions use it.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_policy::{Configuration, Connection, Decision, EvaluationContext, Stage, Transaction};
use ppsw_soft_state::{grace::Grace, refresh::Refresher};

/// Provides the current configuration, which may change between two commands.
#[async_trait]
pub trait Rules: Send + Sync + 'static {
    fn current(&self) -> Arc<Configuration>;

    /// Returns the grace periods, in which the refusals that recent changes cause are temporary.
    fn grace(&self) -> Option<Arc<Grace>> {
        None
    }

    /// Returns the means to refresh tables after a miss. A dry run has none.
    fn refresher(&self) -> Option<Arc<Refresher>> {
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
        let configuration = self.current();
        let decision = configuration.check(stage, connection, transaction, eval_context).await;
        configuration.note_deferred_relay(&decision);
        decision
    }
}
