//! Counts the accepted and refused mail of unauthenticated clients, for their reputation.

use ppsw_mail::{AddrSpec, smtp::reply::Reply};
use ppsw_policy::clients::ClientEvent;

use super::Session;

impl Session {
    /// Counts an address or a message by the reply that it got. `bad_mail` is what filters have
    /// found. Temporary refusals do not count, because the client will try again.
    pub(super) fn count_for_reputation(
        &self,
        sender: &str,
        reply: &Reply,
        bad_mail: Option<ClientEvent>,
    ) {
        // While soft bounces are switched on, a 5xx reply is sent as 4xx.
        let is_temporary = (400..500).contains(&reply.code()) || self.softens(reply);
        if is_temporary {
            return;
        }
        let event = match bad_mail {
            Some(event) => event,
            None if reply.code() < 500 => ClientEvent::Accepted,
            None if reply.says_unknown_user() => ClientEvent::UnknownUser,
            None => ClientEvent::Refused,
        };

        // Authenticated users are judged by their accounts, not by the networks that they use.
        if self.dialogue.connection.authenticated.is_none() {
            let domain = AddrSpec::new(sender).domain();
            let client = self.dialogue.connection.client.ip();
            let now = self.front.clock.now();
            self.front.eval_context.clients.count(client, domain, event, now);
        }
    }
}
