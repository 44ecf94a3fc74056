//! The mail log, the queue and the locks of the cluster in memory.

use ppsw_interface::QueueAction;
use ppsw_policy::rate::Rate;
use ppsw_proto::control::{HeldSpam, MailLogQuery, QuarantineReply, QuarantineRequest, UserLock};

use super::*;

#[derive(Default)]
pub(super) struct State {
    /// Every search finds all of these lines, so the pages alone must hide what is not the user's.
    pub(super) mail_log: String,
    /// Every request finds all of these, too.
    pub(super) quarantine: Vec<HeldSpam>,
    pub(super) lacks_leader: bool,
    pub(super) locks: BTreeMap<String, UserLock>,
    pub(super) notices: Vec<Notice>,
    pub(super) operations: Vec<String>,
    pub(super) queries: Vec<MailLogQuery>,
    pub(super) audit: Vec<String>,
    pub(super) cannot_send: bool,
    pub(super) has_old_member: bool,
    pub(super) days_passed: u64,
}

#[async_trait]
impl Services for Memory {
    async fn search(&self, query: MailLogQuery) -> Result<Searched, Unavailable> {
        self.services.lock().unwrap().queries.push(query);
        let mut searched = Searched { is_complete: true, ..Searched::default() };
        searched.events.add(self.services.lock().unwrap().mail_log.as_bytes());
        Ok(searched)
    }

    async fn quarantine(&self, request: QuarantineRequest) -> (QuarantineReply, bool) {
        let state = self.services.lock().unwrap();
        let mut messages = state.quarantine.clone();
        messages.retain(|it| request.id.as_ref().is_none_or(|id| *id == it.id));
        let addresses = messages.iter().map(|it| it.recipient.clone()).collect();
        (QuarantineReply { addresses, messages, ..<_>::default() }, !state.lacks_leader)
    }

    async fn operate(
        &self,
        id: &str,
        recipient: Option<&str>,
        QueueAction { verb, by, .. }: &QueueAction,
    ) -> Result<bool, Unavailable> {
        let text = format!("{by}: {verb:?} {id} {}", recipient.unwrap_or("*"));
        self.services.lock().unwrap().operations.push(text);
        Ok(true)
    }

    fn supports(&self, _: u32) -> bool {
        !self.services.lock().unwrap().has_old_member
    }

    fn locks(&self) -> Vec<UserLock> {
        self.services.lock().unwrap().locks.values().cloned().collect()
    }

    async fn lock(&self, user: &str, by: &str, reason: &str) -> Result<(), Unavailable> {
        let lock = UserLock {
            user: user.to_owned(),
            by: by.to_owned(),
            reason: reason.to_owned(),
            ..UserLock::default()
        };
        self.services.lock().unwrap().locks.insert(user.to_owned(), lock);
        Ok(())
    }

    async fn unlock(&self, user: &str, _: &str) -> Result<(), Unavailable> {
        self.services.lock().unwrap().locks.remove(user);
        Ok(())
    }

    async fn notify(&self, notice: &Notice) -> Result<(), Unavailable> {
        let mut state = self.services.lock().unwrap();
        if state.cannot_send {
            return Err(Unavailable("The queue is full.".to_owned()));
        }
        state.notices.push(notice.clone());
        Ok(())
    }

    async fn allows(&self, _: Rate, _: &str) -> bool {
        true
    }

    fn last_use(&self, _: &str) -> Option<u64> {
        None
    }

    fn audit(&self, actor: Actor<'_>, text: &str) {
        let (Actor::User(name) | Actor::HelpDesk(name) | Actor::Operator(name)) = actor;
        self.services.lock().unwrap().audit.push(format!("{name} {text}"));
    }
}
