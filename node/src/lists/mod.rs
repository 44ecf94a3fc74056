//! The node's program for mailing lists (see [`ppsw_lists`]): gets the messages for all addresses of lists from the deliverer.
//!
//! New messages become part of the outcome that ends the old one. So members get each message once, even if this node dies.

mod answer;
mod author;
mod bounces;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_control::{HOLD_LEVEL, Plane};
use ppsw_lists::{
    Author, Join, Letter, List, PROTOCOL, Purpose, Received, Settings, Verdict, Writer, compose,
    judge, personal_fields, purpose,
};
use ppsw_manage::{Decision, Site};
use ppsw_policy::{Configuration, dns::Dns, retry::Cause, tables::canonical_address};
use ppsw_spool::{
    env::{Clock, SystemClock, UnixMs},
    queue::{Envelope, MessageId, Origin, Quarantine, QueuedMessage, Recipient},
};
use tokio::sync::watch;

use crate::{
    client::{envelope::Answer, traits::Whole},
    deliver::traits::{ListProgram, Processed},
    dkim::{self, Form, Signer, sign},
    own_mail::OwnMail,
};
use bounces::Bounces;

/// Largest message that fits into the outcome of another one. Larger ones are stored before, so a crash in between can send
/// them twice.
const INLINE_BYTES_MAX: usize = 2 << 20;

/// Waits before a message is tried again that could not be handled: at first, and later.
const RETRY_MIN: Duration = Duration::from_secs(3);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// How long a message is tried so often.
const SOON_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Purpose of the keys by which moderators answer.
const MODERATE: &str = "moderate";

/// The parts of the node that the program uses.
pub(crate) struct Parts {
    pub(crate) plane: Plane,
    pub(crate) site: Site,
    pub(crate) configuration: watch::Receiver<Arc<Configuration>>,
    pub(crate) dns: Arc<dyn Dns>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) own: OwnMail,
    /// Keys that sign mail.
    pub(crate) keys: dkim::Keys,
    pub(crate) host_name: String,
}

/// The list program. Until its node has started, messages wait. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Lists(Arc<OnceLock<Program>>);

struct Program {
    parts: Parts,
    bounces: Bounces,
}

/// One message that the program handles.
struct Job<'a> {
    program: &'a Program,
    configuration: Arc<Configuration>,
    list: List<'a>,
    message: &'a QueuedMessage,
    received: Received,
    made: Vec<(MessageId, Envelope, Bytes)>,
}

impl Lists {
    pub(crate) fn start(&self, parts: Parts) {
        let program = Program { parts, bounces: Bounces::default() };
        // Called once, when the node starts.
        let _ = self.0.set(program);
    }

    /// Decides about a held message of a list. Returns false if it is held no more.
    ///
    /// # Errors
    /// Why it did not work.
    pub(crate) async fn decide(
        &self,
        list: &List<'_>,
        id: MessageId,
        decision: Decision,
        by: &str,
    ) -> Result<bool, String> {
        let program = self.0.get().ok_or("this node is starting")?;
        program.parts.decide(list, id, decision, by, "").await
    }
}

#[async_trait]
impl ListProgram for Lists {
    async fn process(&self, message: &QueuedMessage, address: &str, content: Vec<u8>) -> Processed {
        let Some(program) = self.0.get() else {
            let text = "this node is starting".to_owned();
            return Processed::from(later(message, SystemClock.now(), text));
        };
        let configuration = program.parts.configuration.borrow().clone();
        let address = canonical_address(address);
        let (local, domain) = address.rsplit_once('@').unwrap_or((&address, ""));
        let exists = |name: &str| configuration.tables().has(&format!("lists/{name}/members"));
        let Some((name, purpose)) = purpose(local, exists) else {
            return Processed::from(Answer::Failed(format!("5.1.1 there is no list {local}")));
        };
        let name = name.to_ascii_lowercase();
        let mut job = Job {
            program,
            configuration: Arc::clone(&configuration),
            list: List { name: &name, domain },
            message,
            received: Received::read(&content),
            made: Vec::new(),
        };
        let answer = match purpose {
            Purpose::Post => job.post(content).await,
            Purpose::Request => job.request(content),
            Purpose::Subscribe => job.join_or_leave(true),
            Purpose::Unsubscribe => job.join_or_leave(false),
            Purpose::Confirm(key) => job.confirm(key).await,
            Purpose::Moderate(key) => job.moderate(key).await,
            Purpose::Bounces(member) => job.bounced(member, &content).await,
        };
        match answer {
            Ok(answer) => Processed { answer, made: job.made },
            // What was made so far would be made again.
            Err(why) => Processed::from(later(message, program.parts.clock.now(), why)),
        }
    }

    fn member_fields(&self, return_path: &str, member: Option<&str>) -> String {
        let Some(Program { parts, .. }) = self.0.get() else { return String::new() };
        let configuration = parts.configuration.borrow().clone();
        let Some(name) = configuration.list_of_bounces(return_path) else { return String::new() };
        let domain = return_path.rsplit_once('@').map_or("", |(_, domain)| domain);
        let url = member.and_then(|member| {
            let address = canonical_address(member).to_lowercase();
            let leave = Join { joins: false, list: name.to_lowercase(), address };
            parts.link(&leave)
        });
        personal_fields(&List { name, domain }, url.as_deref())
    }
}

impl Parts {
    /// Returns the page on which somebody joins or leaves. `None`: nobody can reach these pages.
    fn link(&self, join: &Join) -> Option<String> {
        let url = Some(self.site.settings.url.as_str()).filter(|url| !url.is_empty())?;
        Some(join.url(url, &join.sign(&self.site.keys, self.clock.now().0)?))
    }
}

impl Parts {
    fn origin(&self) -> Origin {
        Origin {
            personality: "local".into(),
            protocol: PROTOCOL.into(),
            helo: self.host_name.clone(),
            ..Origin::default()
        }
    }

    fn write(&self, list: &List<'_>, letter: &Letter, id: MessageId) -> (Envelope, Bytes) {
        let writer = Writer { host_name: &self.host_name, id, now: self.clock.now() };
        let (envelope, content) = letter.to_message(list, &writer);
        (Envelope { origin: self.origin(), ..envelope }, content.into())
    }
}

/// The answer if something does not work now. Most such faults end with an election, so the next try comes soon. After a day,
/// the retry rules decide.
fn later(message: &QueuedMessage, now: UnixMs, text: String) -> Answer {
    let age = now.since(message.envelope.received);
    if age > SOON_MAX {
        return Answer::Deferred { text, elsewhere: false, cause: Cause::Other };
    }
    let wait = (age / 4).clamp(RETRY_MIN, RETRY_MAX);
    Answer::Suspended { text, until: now.plus(wait) }
}

const DONE: Result<Answer, String> = Ok(Answer::Delivered(String::new()));

impl Job<'_> {
    fn parts(&self) -> &Parts {
        &self.program.parts
    }

    /// Handles a message for the members.
    async fn post(&mut self, content: Vec<u8>) -> Result<Answer, String> {
        let settings = Settings::of(self.configuration.tables(), &self.list);
        let sender = &self.message.envelope.sender;
        let verdict = judge(&self.configuration, &self.list, &settings, sender, &self.received);
        let why = match &verdict {
            Verdict::Refuse(why) => return Ok(Answer::Failed(why.clone())),
            Verdict::Discard => {
                return Ok(Answer::Delivered("discarded: it is an automatic reply".to_owned()));
            }
            Verdict::Distribute => None,
            Verdict::Moderate(why) => Some(why.clone()),
            Verdict::Confirm(members) => {
                Some(format!("its author has to confirm that {members} people should get it"))
            }
        };
        if why.is_some() && !self.parts().plane.supports(HOLD_LEVEL) {
            return Err("held messages need a newer ppswd on every node".to_owned());
        }
        let author = match settings.changes_messages() {
            true => self.author().await,
            false => Author::Kept,
        };
        let unique = self.message.id.to_string();
        let content = compose(&content, &self.received, &self.list, &settings, author, &unique);
        let content = self.signed(content, author).await;
        let envelope = self.outgoing(why.as_deref());
        let id = self.create(envelope, content).await?;
        if let Some(why) = why {
            let decide = self.decision_address(id)?;
            let letter = match (verdict, self.received.authors.first()) {
                (Verdict::Confirm(members), Some(author)) => {
                    Letter::large(&self.list, author, members, &self.received, decide)
                }
                _ => {
                    let url = &self.parts().site.settings.url;
                    let page = format!("{url}/manage/lists/{}/held", self.list.name);
                    let page = Some(page.as_str()).filter(|_| !url.is_empty());
                    Letter::held(&self.list, &self.received, &why, decide, page)
                }
            };
            self.send(&letter)?;
        }
        DONE
    }

    /// Returns whose name stands above a changed message.
    async fn author(&self) -> Author {
        let author = self.received.authors.first().and_then(|author| author.rsplit_once('@'));
        let Some((_, domain)) = author else { return Author::List };
        match author::forbids_changes(&*self.parts().dns, domain).await {
            true => Author::List,
            false => Author::Kept,
        }
    }

    /// Signs a message for its author, if this cluster would do so without the list. Otherwise its domain could disown it (DMARC).
    async fn signed(&self, content: Vec<u8>, author: Author) -> Vec<u8> {
        let (origin, options) = (&self.message.envelope.origin, self.configuration.options());
        let is_ours = options.dkim_personalities.contains(&origin.personality);
        let ring = self.parts().keys.current().await;
        if author == Author::List || !is_ours || ring.is_empty() {
            return content;
        }
        let wanted = |domain: &str| self.configuration.signs_for(domain);
        let content = Bytes::from(content);
        let mut body = Whole(Some(content.clone()));
        let now = self.parts().clock.now();
        let signature = sign(&ring, Signer::Author(&wanted), &mut body, Form::default(), now).await;
        [signature.unwrap_or_default(), content].concat()
    }

    /// Creates the envelope of the message for the members. `why`: a moderator has to approve it.
    fn outgoing(&self, why: Option<&str>) -> Envelope {
        let old = &self.message.envelope;
        let address = self.list.other("outgoing");
        let reason = why.map(|why| format!("{}: {why}", self.list.address()));
        Envelope {
            sender: old.sender.clone(),
            recipients: vec![Recipient { address, ..Recipient::default() }],
            origin: self.parts().origin(),
            received: self.parts().clock.now(),
            // A footer or description may add such characters.
            eight_bit: true,
            smtputf8: old.smtputf8,
            nul_count: old.nul_count,
            message_id_field: old.message_id_field.clone(),
            received_count: old.received_count,
            quarantine: reason.map(|reason| Quarantine { reason, ..Quarantine::default() }),
            ..Envelope::default()
        }
    }

    /// Adds a message to the queue, together with the outcome of this one if it is small enough.
    async fn create(&mut self, envelope: Envelope, content: Vec<u8>) -> Result<MessageId, String> {
        let own = &self.parts().own;
        let content = Bytes::from(content);
        if content.len() > INLINE_BYTES_MAX {
            return own.send(|_, _| (envelope, content)).await;
        }
        let id = own.spool.new_id().ok_or("this node cannot create messages")?;
        self.made.push((id, envelope, content));
        Ok(id)
    }

    fn send(&mut self, letter: &Letter) -> Result<(), String> {
        let id = self.parts().own.spool.new_id().ok_or("this node cannot create messages")?;
        let (envelope, content) = self.parts().write(&self.list, letter, id);
        self.made.push((id, envelope, content));
        Ok(())
    }

    /// Returns the address at which somebody decides about a held message. Only those who got it know it.
    fn decision_address(&self, id: MessageId) -> Result<String, String> {
        let number = format!("{:x}.{:x}.{:x}", id.second, id.counter, id.node);
        let key = self.parts().site.keys.short(MODERATE, &format!("{} {number}", self.list.name));
        let key = key.ok_or("this node does not know the keys of the cluster yet")?;
        Ok(self.list.other(&format!("moderate+{number}.{key}")))
    }
}
