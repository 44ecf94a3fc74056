//! Lets the node check the DNS against the addresses and certificates of all nodes.

use std::collections::BTreeMap;

use futures::future::join_all;
use ppsw_proto::control as pb;
use tokio::time::timeout;

use crate::{
    context::Context,
    hooks::{Appearances, HookError},
    limits,
};

pub(crate) async fn check(
    context: &Context,
    domain: &str,
) -> Result<Vec<pb::DnsFinding>, HookError> {
    context.hooks.check_dns(appearances(context).await, domain).await
}

pub(super) async fn records(context: &Context, domain: &str) -> Result<String, HookError> {
    context.hooks.dns_records(appearances(context).await, domain)
}

async fn appearances(context: &Context) -> Appearances {
    let ask = |node| async move {
        if node == context.node {
            return context.hooks.appearance().ok();
        }
        let mut client = context.dialer.node(node)?;
        let answer = timeout(limits::QUEUE_TIMEOUT, client.appearance(pb::ReportRequest {})).await;
        Some(answer.ok()?.ok()?.into_inner())
    };
    let state = context.last_state();
    let nodes: Vec<_> = state.members.values().filter(|it| it.started).map(|it| it.id).collect();
    let answers = join_all(nodes.iter().copied().map(ask)).await;
    BTreeMap::from_iter(nodes.into_iter().zip(answers))
}
