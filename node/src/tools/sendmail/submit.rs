//! Hands a message to the first node that accepts it.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use ppsw_policy::route::{ClientOptions, Protocol, Tls};

use super::compose::Letter;
use crate::{
    client::{
        connect::TcpConnector,
        envelope::{Answer, Mail, Rcpt},
        session::{Line, Remote, Session},
        tls::Trust,
        traits::{NoFence, Whole},
        transaction,
    },
    observe::trace::Tracer,
};

/// Time for a connection. Nodes are near.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers of the nodes for each recipient.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Answers {
    /// Recipients who wait, and why the last one does.
    pub(super) waiting: Vec<String>,
    pub(super) why: String,
    /// Refused recipients with the reason.
    pub(super) refused: Vec<(String, String)>,
}

/// Asks the nodes in their order, until none of the recipients waits.
pub(super) async fn submit(nodes: &[String], name: &str, letter: &Letter) -> Answers {
    let content = Bytes::copy_from_slice(&letter.content);
    let mail = Mail {
        sender: letter.sender.clone(),
        size: content.len() as u64,
        eight_bit: !content.is_ascii(),
        // The client finds out whether it is needed.
        smtputf8: true,
        ..Mail::default()
    };
    let why = "no node has an address".to_owned();
    let mut answers = Answers { waiting: letter.recipients.clone(), why, refused: Vec::new() };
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
    let line = Line {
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
            Answer::Delivered(_) => {}
            Answer::Failed(why) => answers.refused.push((recipient.address, why)),
            Answer::Deferred { text, .. }
            | Answer::Unread(text)
            | Answer::Suspended { text, .. } => {
                answers.why = text;
                answers.waiting.push(recipient.address);
            }
            Answer::Fenced => answers.waiting.push(recipient.address),
        }
    }
    Ok(())
}
