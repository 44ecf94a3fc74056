//! The methods of [`Plane`] for extra runs of table sources.

use ppsw_proto::control::{self as pb, miss_reply::Freshness};

use super::Plane;
use crate::{source_runs::SourceRuns, versions::refresh};

impl Plane {
    /// Names the table sources that this node runs while it leads the control group.
    pub fn set_sources(&self, sources: Vec<SourceRuns>) {
        self.context.source_runs.set_sources(sources);
    }

    /// Has the leader refresh tables after a miss. If they are fresh, this node runs them.
    pub async fn refresh_on_miss(&self, request: &pb::MissRequest) -> Freshness {
        refresh::after_miss(&self.context, request).await
    }
}
