//! The services of a node for the pages of users and of the help desk.

use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt as _;
use ppsw_control::{Operator, PlaneError};
use ppsw_interface::{Cluster as _, QueueAction};
use ppsw_mail::message::OwnMessage;
use ppsw_policy::{AddressForm, accounts::MAILBOX_NOTICE, rate::Rate};
use ppsw_proto::control as pb;
use ppsw_web::{Actor, Notice, Searched, Services, Unavailable};
use tokio::time::timeout;

use super::cluster::Node;

/// The time limit for a search of the mail log, which is slow without the index or if a node hangs.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

fn unavailable(error: PlaneError) -> Unavailable {
    Unavailable(error.to_string())
}

#[async_trait]
impl Services for Node {
    async fn search(&self, query: pb::MailLogQuery) -> Result<Searched, Unavailable> {
        let search = async {
            let mut pages = self.plane.search_mail_log(query).await.map_err(unavailable)?;
            let mut searched = Searched { is_complete: true, ..Searched::default() };
            while let Some(page) = pages.next().await {
                searched.events.add(&page.lines);
                searched.more |= page.more;
                searched.is_complete &= page.problems.is_empty() && page.silent.is_empty();
            }
            Ok(searched)
        };
        match timeout(SEARCH_TIMEOUT, search).await {
            Ok(result) => result,
            Err(_) => {
                Err(Unavailable("The search took too long. Try a shorter period.".to_owned()))
            }
        }
    }

    /// Finds held spam. Also returns whether the whole queue was searched.
    async fn quarantine(&self, request: pb::QuarantineRequest) -> (pb::QuarantineReply, bool) {
        self.plane.quarantine(&request).await
    }

    /// Applies an action to a message or one of its recipients. Returns false if it is not queued.
    async fn operate(
        &self,
        id: &str,
        recipient: Option<&str>,
        action: &QueueAction,
    ) -> Result<bool, Unavailable> {
        let operated = self.plane.operate(id.to_owned(), recipient.map(str::to_owned), action);
        operated.await.map_err(unavailable)
    }

    fn operator(&self, name: String) -> Option<Operator> {
        Some(self.plane.operator(name))
    }

    fn supports(&self, level: u32) -> bool {
        self.plane.supports(level)
    }

    fn locks(&self) -> Vec<pb::UserLock> {
        self.plane.active_rules().locks.all(self.front.clock.now()).cloned().collect()
    }

    async fn lock(&self, user: &str, by: &str, reason: &str) -> Result<(), Unavailable> {
        self.plane.lock_user(user, by, reason).await.map_err(unavailable)
    }

    async fn unlock(&self, user: &str, by: &str) -> Result<(), Unavailable> {
        self.plane.unlock_user(user, by).await.map_err(unavailable)
    }

    async fn notify(&self, notice: &Notice) -> Result<(), Unavailable> {
        let from = format!("postmaster@{}", self.configuration.borrow().options().qualify_domain);
        // The address of an account is that of its mailbox, which is where rewriting ends.
        let sent = self.own_mail.send(AddressForm::Rewritten, |id, now| {
            let message = OwnMessage {
                id,
                now,
                host_name: &self.front.host_name,
                from: ("Mail system", &from),
                to: &notice.to,
                reply_to: None,
                subject: &notice.subject,
            };
            let (mut envelope, content) = message.with_text(&notice.text.replace('\n', "\r\n"));
            if notice.is_for_mailbox {
                MAILBOX_NOTICE.clone_into(&mut envelope.origin.personality);
            }
            (envelope, content.into())
        });
        sent.await.map_err(|why| {
            Unavailable(format!("Nothing has changed, because no mail can be sent now: {why}"))
        })?;
        Ok(())
    }

    async fn allows(&self, rate: Rate, key: &str) -> bool {
        // The prefix keeps these counters apart from those of the policy's rate limits.
        !self.front.eval_context.rates.is_over(rate, &format!("\0pages {key}")).await
    }

    fn last_use(&self, password_id: &str) -> Option<u64> {
        self.front.activity.password_uses.last(password_id).map(|time| time.0)
    }

    fn audit(&self, actor: Actor<'_>, text: &str) {
        match actor {
            Actor::User(user) => self.own_mail.log.account(user, text),
            Actor::Operator(by) => self.own_mail.log.console(by, text),
            Actor::HelpDesk(by) => self.own_mail.log.help_desk(by, text),
        }
    }
}
