//! Logs the events of the SMTP server.

use std::net::SocketAddr;

use ppsw_mail::smtp::reply::Reply;
use ppsw_observe::maillog::{
    Accounts, ArrivalEvent, Client, MailLog, OperatorEvent, RejectionEvent,
};

use super::{Arrival, Events, Peer, RefusedMail, Rejection};

/// Maximum number of rewritten addresses that are logged for a message.
const REWRITE_LOG_LINES_MAX: usize = 50;

/// Calls such as `self.arrival` below do not recurse: they reach the inherent methods of
/// [`MailLog`] that have the same names.
impl Events for MailLog {
    fn arrival(&self, peer: &Peer<'_>, arrival: &Arrival<'_>) {
        for rewriting in arrival.rewritten.iter().take(REWRITE_LOG_LINES_MAX) {
            self.rewritten(arrival.id, rewriting);
        }
        self.arrival(&ArrivalEvent {
            id: arrival.id,
            envelope: arrival.envelope,
            size: arrival.size,
            mechanism: arrival.mechanism,
            certificate: peer.connection.certificate.as_ref(),
            about: None,
            elapsed: arrival.elapsed,
            commit: arrival.commit,
            discarded: arrival.discarded,
        });
        if let Some(quarantine) = &arrival.envelope.quarantine {
            self.operated(&OperatorEvent {
                id: arrival.id,
                verb: "held",
                by: "policy",
                reason: &quarantine.reason,
                addresses: &[],
                to: None,
            });
        }
    }

    fn rejected(&self, peer: &Peer<'_>, rejection: &Rejection<'_>) {
        self.rejected_for(peer, rejection, RefusedMail::default());
    }

    fn rejected_for(&self, peer: &Peer<'_>, rejection: &Rejection<'_>, mail: RefusedMail<'_>) {
        self.rejected(RejectionEvent {
            peer: client(peer),
            stage: rejection.stage,
            sender: rejection.sender,
            recipient: rejection.recipient,
            recipients: mail.recipients.iter().map(|recipient| recipient.address.clone()).collect(),
            accounts: Accounts::new(mail.accounts, &mail.sender_owner, &mail.user_owner),
            message_id: mail.message_id,
            reply: rejection.reply,
        });
    }

    fn authentication_failed(&self, peer: &Peer<'_>, mechanism: &str, user: &str) {
        self.authentication_failed(client(peer), mechanism, user);
    }

    fn protocol_error(&self, peer: &Peer<'_>, reply: &Reply) {
        self.protocol_error(client(peer), &reply.summary());
    }

    fn connection_lost(&self, peer: &Peer<'_>, why: &str, in_transaction: bool) {
        self.connection_lost(client(peer), why, in_transaction);
    }

    fn connection_refused(&self, client: SocketAddr, server: SocketAddr, why: &str) {
        self.connection_refused(&client.to_string(), &server.to_string(), why);
    }

    fn note(&self, peer: &Peer<'_>, text: &str) {
        self.note(client(peer), text);
    }
}

fn client(peer: &Peer<'_>) -> Client {
    let connection = peer.connection;
    Client {
        client: connection.client.to_string().into(),
        client_name: connection.client_name.as_deref().unwrap_or_default().into(),
        helo: connection.helo.as_deref().unwrap_or_default().into(),
        server: connection.server.to_string().into(),
        personality: peer.personality.into(),
        protocol: "".into(),
        tls: connection.tls.as_deref().unwrap_or_default().into(),
        authenticated: connection.authenticated.as_deref().unwrap_or_default().into(),
    }
}
