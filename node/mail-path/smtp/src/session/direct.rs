//! Submits the messages of an application that has not come by SMTP.
//!
//! They pass through an ordinary session, in which the node itself gives the commands and takes the
//! replies. So they meet the same limits, rules, filters and signing as all other mail.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{ApplicationMail, MessageId};
use ppsw_mail::smtp::{
    ContentReader, LineEnds,
    address::Path,
    command::{MailParameters, RcptParameters},
    reply::{self, Reply},
};
use ppsw_policy::{
    Connection, Service, Stage, Transaction,
    accounts::ApplicationPassword,
    transaction::{Dialogue, Driver as _},
};
use ppsw_sys::contain::{Scope, Task};
use tokio::time::timeout;

pub use super::keyed::{KEY_CHARS_MAX, hash_of};
use super::{
    Session, State,
    keyed::{NotCommitted, RequestKeys, StagedMessage},
};
use crate::{
    FrontEnd, Peer,
    front_end::{OpenTransaction, logins::Proof},
    wire::{Lost, SESSION_READ_BYTES_MAX},
};

/// The name of the mechanism in the log and in `Received`.
const MECHANISM: &str = "BEARER";

/// Time for the rules and filters to judge all messages of a request.
const JUDGING_TIME_MAX: Duration = Duration::from_secs(300);

/// The way by which a client has come.
#[derive(Clone, Debug)]
pub struct Entry {
    pub client: SocketAddr,
    /// The listener for which the policy takes the request.
    pub server: SocketAddr,
    pub service: Service,
    /// Describes the encryption for the log.
    pub tls: &'static str,
}

impl Entry {
    fn connection(&self) -> Connection {
        let mut connection = Connection::new(self.client, self.server, self.service);
        connection.tls = Some(self.tls.to_owned());
        connection.is_http = true;
        connection
    }
}

/// One message of a request.
#[derive(Clone, Debug, Default)]
pub struct Letter {
    pub sender: String,
    pub recipients: Vec<String>,
    /// The header and the body, whose lines end with CRLF.
    pub content: Bytes,
    /// These two are repeated in events. See [`ppsw_base::Submission`].
    pub tags: Vec<(String, String)>,
    pub headers: Vec<(String, String)>,
}

/// Messages that are accepted or refused together.
#[derive(Debug)]
pub struct Request {
    pub entry: Entry,
    pub password: Arc<ApplicationPassword>,
    pub letters: Vec<Letter>,
    /// The idempotency key, and the hash of the request.
    pub key: Option<(String, u128)>,
}

/// Why a request has no ids.
#[derive(Debug)]
pub enum Declined {
    /// The reply may be temporary. In that case, some messages may have been committed.
    Reply {
        reply: Reply,
        /// The number of the message that it concerns, from 0.
        position: Option<usize>,
        recipient: Option<String>,
        is_over_rate: bool,
    },
    /// The idempotency key was used for another request.
    Conflict,
}

impl From<Reply> for Declined {
    fn from(reply: Reply) -> Self {
        Self::Reply { reply, position: None, recipient: None, is_over_rate: false }
    }
}

impl From<NotCommitted> for Declined {
    fn from(why: NotCommitted) -> Self {
        match why {
            NotCommitted::Conflict => Self::Conflict,
            NotCommitted::Later(reply) => reply.into(),
        }
    }
}

/// The latest answer of a session.
#[derive(Default)]
pub(super) struct LastAnswer {
    pub(super) reply: Option<Reply>,
    /// An exceeded rate has gone into the last verdict of the rules.
    pub(super) is_over_rate: bool,
}

/// Returns the password of an application, if `key` is its key and the client may use it now.
pub fn log_in(
    front: &FrontEnd,
    entry: &Entry,
    name: &str,
    key: &str,
) -> Option<ApplicationPassword> {
    let policy = front.rules.current();
    let now = front.clock.now();
    let password = policy.application_with_key(name, key.as_bytes()).filter(|password| {
        password.validity.allows_client(entry.client.ip(), now.0) && !(front.is_locked)(name)
    });
    match &password {
        Some(password) => front.activity.password_uses.note(password.id(), now),
        None => {
            let connection = entry.connection();
            let personality = &policy.personality_of(connection.ends()).acl;
            let peer = Peer { connection: &connection, personality };
            front.events.authentication_failed(&peer, MECHANISM, name);
        }
    }
    password
}

/// Submits the messages of a request, and returns their ids in the same order. If this future is
/// dropped, the work goes on.
pub async fn submit(front: &Arc<FrontEnd>, request: Request) -> Result<Vec<MessageId>, Declined> {
    if front.activity.is_draining() {
        return Err(later("This node is not accepting mail now, try another"));
    }
    let connection = request.entry.connection();
    let policy = front.rules.current();
    let admitted =
        front.admit(connection.client.ip(), &policy.personality_of(connection.ends()), &policy);
    let ticket = admitted.map_err(|refusal| later(refusal.to_string()))?;

    let mut session =
        Session::new(Arc::clone(front), Box::new(tokio::io::empty()), connection, false);
    session.direct = Some(Box::default());
    session.open_transaction = Some(OpenTransaction::new(front));
    let task = front.activity.tasks.spawn(Box::pin(async move {
        let _ticket = ticket;
        let result = Scope::of(Task::Session).catch(pin!(session.serve_request(request))).await;
        session.open_transaction = None;
        session.quit_milters().await;
        result.ok()
    }));
    task.await.ok().flatten().unwrap_or_else(|| Err(later("Internal error, try again later")))
}

fn later(text: impl Into<String>) -> Declined {
    Reply::new(451, reply::SYSTEM_LATER, text.into()).into()
}

impl Session {
    async fn serve_request(&mut self, request: Request) -> Result<Vec<MessageId>, Declined> {
        let Request { password, letters, key, .. } = request;
        // The key is looked up before any rule runs, so that a repetition passes an exhausted rate.
        let keys = match key {
            Some((key, digest)) => {
                self.dialogue.connection.application_password = Some(Arc::clone(&password));
                let keys = self.look_up_keys(&key, digest, letters.len()).await;
                self.dialogue.connection.application_password = None;
                Some(keys?)
            }
            None => None,
        };
        let mut ids =
            keys.as_ref().map_or_else(|| vec![None; letters.len()], |it| it.known.clone());
        let missing =
            letters.into_iter().enumerate().filter(|(position, _)| ids[*position].is_none());
        let missing = Vec::from_iter(missing);
        if !missing.is_empty() {
            let committed = self.judge_and_commit(password, missing, keys.as_ref()).await;
            // Committing a message clears the charges, so these are for a request that has failed.
            self.refund(0).await;
            if self.has_sent_banner {
                self.check(Stage::Quit, &Transaction::default()).await;
            }
            for (position, id) in committed? {
                ids[position] = Some(id);
            }
        }
        Ok(ids.into_iter().flatten().collect())
    }

    async fn judge_and_commit(
        &mut self,
        password: Arc<ApplicationPassword>,
        letters: Vec<(usize, Letter)>,
        keys: Option<&RequestKeys>,
    ) -> Result<Vec<(usize, MessageId)>, Declined> {
        let judge_all = async {
            self.greet_and_log_in(password).await?;
            let mut messages = Vec::new();
            for (position, letter) in letters {
                messages.push(self.stage(position, letter).await?);
            }
            Ok::<_, Declined>(messages)
        };
        let judged = timeout(JUDGING_TIME_MAX, judge_all).await;
        let messages = judged.map_err(|_| later("Checks timed out, try again later"))??;
        Ok(self.commit_staged(messages, keys).await?)
    }

    async fn greet_and_log_in(
        &mut self,
        password: Arc<ApplicationPassword>,
    ) -> Result<(), Declined> {
        Dialogue::look_up_ends(self);
        let greeted = self.greet().await;
        self.answer(greeted, None, None)?;

        let literal = match self.dialogue.connection.client {
            SocketAddr::V4(client) => format!("[{}]", client.ip()),
            SocketAddr::V6(client) => format!("[IPv6:{}]", client.ip()),
        };
        let greeted = self.hello(&literal, /* is_esmtp */ true).await;
        self.answer(greeted, None, None)?;

        Dialogue::auth(self).await.map_err(|reply| self.soften(reply))?;
        let name = password.application.as_ref().map(|it| it.name.clone()).unwrap_or_default();
        let logged_in = self.accept_login(MECHANISM, name, Proof::Application(password)).await;
        self.answer(logged_in, None, None).map(drop)
    }

    /// Takes one message through a transaction, up to the point at which it would be committed.
    async fn stage(&mut self, position: usize, letter: Letter) -> Result<StagedMessage, Declined> {
        let Letter { sender, recipients, content, tags, headers } = letter;
        let at = Some(position);
        let smtputf8 = !content.is_ascii() || !recipients.iter().all(|it| it.is_ascii());
        let parameters = MailParameters { smtputf8, ..MailParameters::default() };
        let begun = self.mail(Path::Mailbox(sender), parameters, State::Ready).await;
        let mut state = self.answer(begun, at, None)?;
        for address in recipients {
            let path = Path::Mailbox(address.clone());
            let added = self.rcpt(path, RcptParameters::default(), state).await;
            state = self.answer(added, at, Some(address))?;
        }
        let State::Envelope(mail) = state else { return Err(later("The transaction has ended")) };

        self.staged = Some(Vec::new());
        let reader = |_| ContentReader::chunks(LineEnds::Normalise);
        let ended = match self.begin_content(mail, reader).await {
            Ok(mut receiving) => {
                for piece in content.chunks(SESSION_READ_BYTES_MAX) {
                    receiving.content.feed(piece).await;
                    tokio::task::coop::consume_budget().await;
                }
                Box::pin(self.finish_message(receiving)).await
            }
            Err(reply) => self.say(reply, State::Ready).await,
        };
        let mut parts = self.staged.take().unwrap_or_default();
        self.spf = None;
        self.dialogue.connection.forget_message();
        self.end_message_of_milters().await;
        self.answer(ended, at, None)?;

        for part in &mut parts {
            if let Some(ApplicationMail::Sent(sent)) = part.envelope.application.as_deref_mut() {
                sent.tags.clone_from(&tags);
                sent.headers.clone_from(&headers);
            }
        }
        Ok(StagedMessage { position, parts })
    }

    /// Returns the state after a command, unless its reply is a refusal.
    fn answer(
        &mut self,
        next: Result<State, Lost>,
        position: Option<usize>,
        recipient: Option<String>,
    ) -> Result<State, Declined> {
        let last = self.direct.as_deref_mut().map(std::mem::take).unwrap_or_default();
        match last.reply.filter(Reply::is_error) {
            Some(reply) => {
                Err(Declined::Reply { reply, position, recipient, is_over_rate: last.is_over_rate })
            }
            None => next.map_err(|lost| later(lost.to_string())),
        }
    }
}
