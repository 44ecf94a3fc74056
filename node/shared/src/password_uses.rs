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

/// Passwords whose use is remembered.
const PASSWORDS_MAX: usize = 400_000;

/// The last use of each password, by its id. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PasswordUses(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    last: HashMap<String, UnixMs>,
    /// Passwords whose last use the other nodes do not know yet.
    update: BTreeSet<String>,
}

impl PasswordUses {
    /// Records a login with the password `id`, and queues it for the next broadcast.
    pub fn note(&self, id: &str, now: UnixMs) {
        if self.last(id).is_none_or(|last| last.plus(PRECISION) <= now) {
            self.add([pb::PasswordUse { id: id.to_owned(), at_ms: now.0 }]);
            self.0.locked().update.insert(id.to_owned());
        }
    }

    pub fn last(&self, id: &str) -> Option<UnixMs> {
        self.0.locked().last.get(id).copied()
    }

    /// Merges uses, keeping the latest of each password.
    fn add(&self, uses: impl IntoIterator<Item = pb::PasswordUse>) {
        let known = &mut self.0.locked().last;
        for pb::PasswordUse { id, at_ms } in uses {
            if known.len() < PASSWORDS_MAX || known.contains_key(&id) {
                let last = known.entry(id).or_insert(UnixMs(at_ms));
                *last = UnixMs(at_ms).max(*last);
            }
        }
    }

    fn all(&self) -> Vec<pb::PasswordUse> {
        let known = &self.0.locked().last;
        known.iter().map(|(id, last)| pb::PasswordUse { id: id.clone(), at_ms: last.0 }).collect()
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
        let State { last, update } = &mut *self.0.locked();
        let ids = std::iter::from_fn(|| update.pop_first()).take(PAGE_RECORDS);
        let uses = ids.filter_map(|id| Some(pb::PasswordUse { at_ms: last.get(&id)?.0, id }));
        pb::ClientNews { password_uses: uses.collect(), ..pb::ClientNews::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        self.add(std::mem::take(&mut update.password_uses));
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let mut pages = Vec::new();
        for uses in self.all().chunks(PAGE_RECORDS) {
            pages.push(pb::ClientNews { password_uses: uses.to_vec(), ..Default::default() });
        }
        pages
    }

    fn merge(&self, page: pb::ClientNews, _: UnixMs) {
        self.add(page.password_uses);
    }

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
        self.0.locked().last.retain(|_, last| now < last.plus(RETENTION));
        self.all()
            .iter()
            .map(|entry| (entry.id.clone().into_bytes(), entry.encode_to_vec()))
            .collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        self.add(records.iter().filter_map(|(_, value)| pb::PasswordUse::decode(&**value).ok()));
    }
}
