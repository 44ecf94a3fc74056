//! Remembers when each application password was last used. This is soft state, because a login
//! must not write to the replicated log.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{Clock, MutexExt as _, UnixMs};
use ppsw_proto::control as pb;
use prost::Message as _;

use super::{
    broadcast::{PAGE_RECORDS, Topic},
    cache::{Persistent, Record},
};

/// The web pages show only minutes, so further logins within this time are not recorded.
const PRECISION: Duration = Duration::from_secs(60);

/// A use is forgotten after this time, which also clears out the entries of revoked passwords.
const RETENTION: Duration = Duration::from_secs(400 * 86_400);

/// The most passwords whose last use is remembered.
const PASSWORDS_MAX: usize = 400_000;

/// The last use of each password, by its id. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PasswordUses(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    last_uses: HashMap<String, UnixMs>,
    /// Passwords whose last use the other nodes do not know yet.
    unsent: BTreeSet<String>,
}

impl PasswordUses {
    /// Records a login with the password `id`, and queues it for the next broadcast.
    pub fn note(&self, id: &str, now: UnixMs) {
        if self.last(id).is_none_or(|last| last.plus(PRECISION) <= now) {
            self.merge_uses([pb::PasswordUse { id: id.to_owned(), at_ms: now.0 }]);
            self.0.locked().unsent.insert(id.to_owned());
        }
    }

    pub fn last(&self, id: &str) -> Option<UnixMs> {
        self.0.locked().last_uses.get(id).copied()
    }

    /// Merges uses, keeping the latest of each password.
    fn merge_uses(&self, uses: impl IntoIterator<Item = pb::PasswordUse>) {
        let last_uses = &mut self.0.locked().last_uses;
        for pb::PasswordUse { id, at_ms } in uses {
            if last_uses.len() < PASSWORDS_MAX || last_uses.contains_key(&id) {
                let last = last_uses.entry(id).or_insert(UnixMs(at_ms));
                *last = UnixMs(at_ms).max(*last);
            }
        }
    }

    fn all_to_proto(&self) -> Vec<pb::PasswordUse> {
        let last_uses = &self.0.locked().last_uses;
        last_uses
            .iter()
            .map(|(id, last)| pb::PasswordUse { id: id.clone(), at_ms: last.0 })
            .collect()
    }
}

impl Topic for PasswordUses {
    fn name(&self) -> &'static str {
        "password-uses"
    }

    fn period(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn take_update(&self) -> pb::ClientNews {
        let State { last_uses, unsent } = &mut *self.0.locked();
        let ids = std::iter::from_fn(|| unsent.pop_first()).take(PAGE_RECORDS);
        let uses = ids.filter_map(|id| Some(pb::PasswordUse { at_ms: last_uses.get(&id)?.0, id }));
        pb::ClientNews { password_uses: uses.collect(), ..pb::ClientNews::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        self.merge_uses(std::mem::take(&mut update.password_uses));
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let mut pages = Vec::new();
        for uses in self.all_to_proto().chunks(PAGE_RECORDS) {
            pages.push(pb::ClientNews { password_uses: uses.to_vec(), ..Default::default() });
        }
        pages
    }

    fn merge(&self, page: pb::ClientNews, _: UnixMs) {
        self.merge_uses(page.password_uses);
    }

    /// Every node knows nearly all uses. A second snapshot helps if the first node was down too.
    fn snapshots_needed(&self) -> usize {
        2
    }
}

impl Persistent for PasswordUses {
    fn name(&self) -> &'static str {
        "password-uses"
    }

    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        let now = clock.now();
        self.0.locked().last_uses.retain(|_, last| now < last.plus(RETENTION));
        self.all_to_proto()
            .iter()
            .map(|entry| (entry.id.clone().into_bytes(), entry.encode_to_vec()))
            .collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        self.merge_uses(
            records.iter().filter_map(|(_, value)| pb::PasswordUse::decode(&**value).ok()),
        );
    }
}
