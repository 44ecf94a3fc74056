//! Remembers what our own next hops have accepted and answered, for [`super::inquiry`].

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_policy::Answer;

/// The most next hops that are remembered.
const HOPS_MAX: usize = 2_000;

/// What is known about each of our next hops, by its name.
#[derive(Debug, Default)]
pub(crate) struct HopMemory(Mutex<HashMap<String, Arc<Hop>>>);

#[derive(Debug, Default)]
pub(super) struct Hop {
    /// The recipient that it has accepted last.
    pub(super) accepted: Mutex<Option<String>>,
    /// The latest answer about that recipient, and its time. The lock is held while the hop is asked.
    pub(super) answer: tokio::sync::Mutex<Option<(UnixMs, Answer)>>,
}

impl HopMemory {
    pub(super) fn hop(&self, name: String) -> Arc<Hop> {
        let mut hops = self.0.locked();
        if hops.len() >= HOPS_MAX {
            hops.clear();
        }
        Arc::clone(hops.entry(name).or_default())
    }
}
