//! Tolerates protocol mistakes, such as a missing greeting, from the site's own clients.
//!
//! Relay hosts and authenticated users are known to be the site's own. For any other client, the
//! rules must be simulated. That is expensive, so it happens only after a mistake.

use std::net::IpAddr;

use ppsw_mail::smtp::{
    command::{self, Command},
    reply::Reply,
};

use super::{Dialogue, Driver, Refusal};
use crate::{Role, Tolerance};

impl Dialogue {
    fn is_known_as_own(&self) -> bool {
        self.is_own_by_rules || self.is_relay_host || self.connection.authenticated.is_some()
    }

    /// Whether the client is one of the site's own. Outside a transaction, there is no `sender`.
    pub async fn is_own_client(driver: &mut impl Driver, sender: Option<&str>) -> bool {
        let policy = driver.policy();
        let (dialogue, context) = driver.dialogue_and_context();
        if !dialogue.is_known_as_own() {
            // Boxed, so that the future of every command does not grow.
            dialogue.is_own_by_rules =
                Box::pin(policy.is_own_client(&dialogue.connection, sender, context)).await;
        }
        dialogue.is_known_as_own()
    }

    /// Whether this kind of mistake is tolerated, as far as is known without running the rules.
    pub fn is_lenient(&self, tolerance: Tolerance) -> bool {
        // Mail programs make these mistakes before they have logged in.
        let applies_to_all_clients = self.personality.role == Role::Submission
            && matches!(tolerance, Tolerance::LineEnds | Tolerance::Sync);
        self.connection.strictness.allows(tolerance)
            && (applies_to_all_clients || self.is_known_as_own())
    }

    /// Whether this kind of mistake is tolerated. This runs the rules if necessary.
    pub async fn tolerates(
        driver: &mut impl Driver,
        tolerance: Tolerance,
        sender: Option<&str>,
    ) -> bool {
        let dialogue = driver.dialogue();
        if dialogue.is_lenient(tolerance) {
            return true;
        }
        let is_allowed = dialogue.connection.strictness.allows(tolerance);
        is_allowed && Self::is_own_client(driver, sender).await
    }

    /// Returns the reply to a mistake. It is temporary while an awaited table may show that the client
    /// is one of the site's own, whose mistake might be tolerated.
    pub async fn reply_to_mistake(driver: &mut impl Driver, reply: Reply) -> Reply {
        let policy = driver.policy();
        let (dialogue, context) = driver.dialogue_and_context();
        let is_in_doubt = !dialogue.is_known_as_own()
            && Box::pin(policy.may_become_own_client(&dialogue.connection, context)).await;
        if is_in_doubt {
            reply.softened_because("A table has not been loaded from its source yet")
        } else {
            reply
        }
    }

    /// Parses a malformed command, if this client may send it. An address without a domain gets
    /// `domain`.
    pub(super) async fn parse_leniently<'a>(
        driver: &mut impl Driver,
        line: &'a [u8],
        domain: Option<&str>,
    ) -> Option<Command<'a>> {
        let command = command::parse(line, true).ok();
        if let Some(command) = command.or_else(|| command::parse_sloppy(line, domain)) {
            return if Self::is_own_client(driver, None).await { Some(command) } else { None };
        }
        // An invalid HELO name also passes if the client may still log in. `MAIL` checks it again.
        let command = command::parse_odd_hello(line)?;
        let may_log_in = driver.dialogue().personality.role == Role::Submission;
        if !may_log_in && !Self::is_own_client(driver, None).await {
            return None;
        }
        driver.dialogue().is_at_invalid_helo = true;
        Some(command)
    }

    /// Decides about `MAIL` from a client that has not greeted properly.
    pub(super) async fn check_improper_greeting(driver: &mut impl Driver) -> Result<(), Refusal> {
        let has_greeted = driver.dialogue().connection.helo.is_some();
        if has_greeted {
            let refusal = Refusal::out_of_sequence("Your HELO name is invalid, so log in first");
            return if Self::is_own_client(driver, None).await { Ok(()) } else { Err(refusal) };
        }
        if !Self::tolerates(driver, Tolerance::Helo, None).await {
            return Err(Refusal::out_of_sequence("Say HELO or EHLO first"));
        }
        let connection = &driver.dialogue().connection;
        let is_esmtp = connection.is_esmtp;
        let name = match connection.client.ip().to_canonical() {
            IpAddr::V4(address) => format!("[{address}]"),
            IpAddr::V6(address) => format!("[IPv6:{address}]"),
        };
        // Omitting the greeting must not bypass the rules for it.
        Self::hello(driver, &name, is_esmtp).await.map_err(Refusal::Policy)
    }
}
