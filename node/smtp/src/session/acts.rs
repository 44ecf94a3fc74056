//! Counts what strangers do, for their reputation.

use ppsw_mail::{AddrSpec, smtp::reply::Reply};
use ppsw_policy::clients::ClientEvent;

use super::Session;

impl Session {
    /// Counts an address or a message by the reply that it got. `bad_mail` is what filters have
    /// found. Temporary refusals do not count, because the client will try again.
    pub(super) fn count_act(&self, sender: &str, reply: &Reply, bad_mail: Option<ClientEvent>) {
        let act = match (bad_mail, reply.code()) {
            (_, 400..500) => return,
            _ if self.softens(reply) => return,
            (Some(found), _) => found,
            (None, 500..) if reply.says_unknown_user() => ClientEvent::UnknownUser,
            (None, 500..) => ClientEvent::Refused,
            (None, _) => ClientEvent::Accepted,
        };
        // The users' own accounts tell more about them than their networks.
        if self.dialogue.connection.authenticated.is_none() {
            let domain = AddrSpec::new(sender).domain();
            let client = self.dialogue.connection.client.ip();
            let now = self.front.clock.now();
            self.front.eval_context.clients.count(client, domain, act, now);
        }
    }
}
