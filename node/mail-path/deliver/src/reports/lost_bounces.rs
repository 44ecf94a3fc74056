//! Tells the postmaster about bounces that cannot reach our own senders. Such a sender is usually a
//! device with an address that does not exist, so nobody else learns that its mail fails.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{Clock, MessageId, MutexExt as _};
use ppsw_mail::{escaped_address, message::OwnMessage};
use ppsw_policy::{
    AddressForm,
    rate::{Rate, Rates},
};
use ppsw_soft_state::cache::{Persistent, Record};
use tokio::{sync::Notify, time::sleep};

use super::own_mail::OwnMail;

const DAY: Duration = Duration::from_hours(24);

/// The wait for further bounces before a summary, and between two tries to send one.
const GATHERING: Duration = Duration::from_secs(10);

const ADDRESSES_MAX: usize = 100;
const REASON_CHARS_MAX: usize = 300;

/// The bounces that have been refused since the last summary. Clones share them.
#[derive(Clone, Default)]
pub struct LostBounces(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The latest bounce for each address, and why it was refused.
    by_address: Mutex<BTreeMap<String, (MessageId, String)>>,
    added: Notify,
}

impl LostBounces {
    pub(crate) fn note(&self, address: &str, id: MessageId, why: &str) {
        let mut bounces = self.0.by_address.locked();
        if bounces.len() < ADDRESSES_MAX || bounces.contains_key(address) {
            bounces.insert(address.to_owned(), (id, why.chars().take(REASON_CHARS_MAX).collect()));
            self.0.added.notify_one();
        }
    }

    /// Sends at most one summary a day. Never returns.
    pub async fn report(self, mail: OwnMail, rates: Arc<Rates>, host_name: String) {
        let Some(daily) = Rate::new(1, DAY) else { return };
        let key = format!("\0lost bounces {host_name}");
        loop {
            self.0.added.notified().await;
            sleep(GATHERING).await;
            if self.0.by_address.locked().is_empty() {
                continue;
            }
            while rates.is_over(daily, &key).await {
                sleep(DAY / 24).await;
            }
            let bounces = self.0.by_address.locked().clone();
            while let Err(why) = send(&mail, &host_name, &summary(&bounces)).await {
                tracing::warn!(why, "cannot queue the summary of undeliverable bounces yet");
                sleep(GATHERING).await;
            }
            // They have stayed until now, so that a restart would not have lost them.
            self.0.by_address.locked().retain(|address, it| bounces.get(address) != Some(&*it));
        }
    }
}

impl Persistent for LostBounces {
    fn name(&self) -> &'static str {
        "lost-bounces"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let bounces = self.0.by_address.locked();
        let records = bounces.iter().map(|(address, (id, why))| (address, format!("{id} {why}")));
        records.map(|(address, value)| (address.clone().into_bytes(), value.into_bytes())).collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        for (address, value) in records {
            if let Some((id, why)) = String::from_utf8_lossy(&value).split_once(' ')
                && let Ok(id) = id.parse()
            {
                self.note(&String::from_utf8_lossy(&address), id, why);
            }
        }
    }
}

fn summary(bounces: &BTreeMap<String, (MessageId, String)>) -> String {
    let mut text = format!(
        "Mail from these addresses of yours has failed, and so has its bounce. Give\r\n\
         each device or program a sender address that somebody reads. To see a bounce\r\n\
         that is still queued, run `ppswctl queue show ID`.\r\n\r\n\
         This node sends one summary a day, with up to {ADDRESSES_MAX} addresses.\r\n"
    );
    for (address, (id, why)) in bounces {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "\r\n{} ({id})\r\n    {why}\r\n", escaped_address(address));
    }
    text
}

async fn send(mail: &OwnMail, host_name: &str, text: &str) -> Result<MessageId, String> {
    let domain = mail.configuration.borrow().options().qualify_domain.clone();
    let from = format!("MAILER-DAEMON@{domain}");
    let to = format!("postmaster@{domain}");
    mail.send(AddressForm::Original, |id, now| {
        let subject = "Bounces that could not be delivered";
        let from = ("Mail Delivery System", from.as_str());
        let message = OwnMessage { id, now, host_name, from, to: &to, reply_to: None, subject };
        let (envelope, content) = message.with_text(text);
        (envelope, content.into())
    })
    .await
}
