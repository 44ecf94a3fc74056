//! Hands a message to the first node that accepts it.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use ppsw_policy::route::{ClientOptions, Protocol, Tls};

use super::compose::Message;
use crate::{
    client::{
        connect::TcpConnector,
        envelope::{Mail, Rcpt, RecipientResult},
        session::{ConnectionKey, Remote, Session},
        tls::Trust,
        traits::{NoFence, Whole},
        transaction,
    },
    observe::trace::Tracer,
};

/// Connect timeout. It is short, because the nodes are nearby.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers of the nodes for each recipient.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Answers {
    /// Deferred recipients, and the reason for the last one.
    pub(super) waiting: Vec<String>,
    pub(super) why: String,
    /// Refused recipients with the reason.
    pub(super) refused: Vec<(String, String)>,
}

/// Asks the nodes in their order, until no recipient is deferred.
pub(super) async fn submit(nodes: &[String], name: &str, message: &Message) -> Answers {
    let content = Bytes::copy_from_slice(&message.content);
    let mail = Mail {
        sender: message.sender.clone(),
        size: content.len() as u64,
        eight_bit: !content.is_ascii(),
        // The client finds out whether it is needed.
        smtputf8: true,
        ..Mail::default()
    };
    let why = "no node has an address".to_owned();
    let mut answers = Answers { waiting: message.recipients.clone(), why, refused: Vec::new() };
    for node in nodes {
        let addresses = match tokio::net::lookup_host(node).await {
            Ok(addresses) => addresses.collect::<Vec<_>>(),
            Err(error) => {
                answers.why = format!("{node}: {error}");
                continue;
            }
        };
        for address in addresses {
            if answers.waiting.is_empty() {
                return answers;
            }
            if let Err(why) = ask(address, name, &mail, &content, &mut answers).await {
                answers.why = format!("{node}: {why}");
            }
        }
    }
    answers
}

async fn ask(
    to: SocketAddr,
    name: &str,
    mail: &Mail,
    content: &Bytes,
    answers: &mut Answers,
) -> Result<(), String> {
    let line = ConnectionKey {
        from: None,
        to,
        protocol: Protocol::Smtp,
        tls: Tls::May,
        trust: Trust::Anybody,
        auth: None,
        via: None,
    };
    let tracer = Tracer::default();
    let remote = Remote { line: &line, name, token: None, tracer: &tracer };
    let connector = TcpConnector::default();
    let opened = Session::open(&connector, remote, name, CONNECT_TIMEOUT).await;
    let mut session = opened.map_err(|error| error.to_string())?;
    let recipients =
        answers.waiting.iter().map(|to| Rcpt { address: to.clone(), ..<_>::default() });
    let recipients: Vec<Rcpt> = recipients.collect();
    let mut body = Whole(Some(content.clone()));
    let client = ClientOptions::default();
    let outcome =
        transaction::send(&mut session, &client, mail, &recipients, &mut body, &NoFence).await;
    session.quit().await;
    answers.waiting.clear();
    for (recipient, answer) in recipients.into_iter().zip(outcome.answers) {
        match answer {
            RecipientResult::Delivered(_) => {}
            RecipientResult::Failed(why) => answers.refused.push((recipient.address, why)),
            RecipientResult::Deferred { text, .. }
            | RecipientResult::Unread(text)
            | RecipientResult::Suspended { text, .. } => {
                answers.why = text;
                answers.waiting.push(recipient.address);
            }
            RecipientResult::Fenced => answers.waiting.push(recipient.address),
        }
    }
    Ok(())
}
