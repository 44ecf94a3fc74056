//! Defers the commands and logins that depend on a table whose source has never succeeded.

use ppsw_base::SenderKind;

use super::{Configuration, recipient::Objection};
use crate::{
    acl::{
        connection::{Connection, Transaction},
        decision::{Decision, Stage, Verdict},
    },
    passwords,
    tables::{Awaited, Lookup, Misses},
};

impl Configuration {
    /// Objects to a decision that depends on an awaited table. `misses` are those of its lookups.
    pub(super) async fn defer_if_unknown(
        &self,
        stage: Stage,
        decision: &mut Decision,
        misses: Misses,
        connection: &Connection,
        transaction: &Transaction,
    ) -> Option<Objection> {
        let awaited = match decision.verdict {
            _ if transaction.awaited_table.is_some() => transaction.awaited_table.clone(),
            _ if decision.is_irrevocable() => {
                misses.against_refusal().or_else(|| self.unknown_offer(connection))
            }
            Verdict::Accept if stage == Stage::Data && misses.unknown().is_none() => {
                self.unknown_signing(connection, transaction).await
            }
            _ => misses.unknown(),
        }?;
        decision.lock_user = None;
        Some(Objection::for_awaited_table(&awaited))
    }

    /// Returns an awaited table that may have kept a client from proving who it is, because the
    /// client was not offered a login or not asked for its certificate.
    fn unknown_offer(&self, connection: &Connection) -> Option<Awaited> {
        if connection.authenticated.is_some() {
            return None;
        }
        let name = connection.client_name.as_deref();
        let (_, misses) =
            self.tables().watch(|| match (&connection.tls, &connection.certificate) {
                (None, _) => self.takes_password(connection),
                (Some(_), None) => self.asks_certificate(connection.client.ip(), name),
                (Some(_), Some(_)) => self.accepts_server_certificate(connection),
            });
        misses.unknown()
    }

    /// Returns an awaited table for lack of which a message would leave without a DKIM signature.
    /// Its recipients' servers could then refuse it for good.
    async fn unknown_signing(
        &self,
        connection: &Connection,
        transaction: &Transaction,
    ) -> Option<Awaited> {
        let kind = match connection.authenticated {
            _ if connection.is_external || !self.tables().awaits_any() => return None,
            Some(_) => SenderKind::User,
            None if connection.is_relay_host => SenderKind::RelayHost,
            None => return None,
        };
        let signing = Box::pin(self.signing(kind, connection, transaction, &transaction.sender));
        let (signing, misses) = self.tables().watch_async(signing).await;
        misses.unknown().filter(|_| !signing.signs())
    }

    /// Like [`Self::retries_longer`], but also true while an awaited table may have the domain.
    #[must_use]
    pub fn may_retry_longer(&self, domain: &str) -> bool {
        let (is_own, misses) = self.tables().watch(|| self.retries_longer(domain));
        is_own || misses.unknown().is_some()
    }

    /// Returns the hash in `users/passwd` for the name that somebody has typed.
    #[must_use]
    pub fn hash_of_login(&self, typed: &str) -> Option<&str> {
        self.password_hash(self.login_for(typed).as_deref().unwrap_or(typed))
    }

    /// Whether it is unknown if `users/passwd` has an entry for the name that somebody has typed.
    /// Their password must then be neither refused, nor passed to a login server.
    #[must_use]
    pub fn is_login_unknown(&self, typed: &str) -> bool {
        let tables = self.tables();
        if !tables.awaits_any() {
            return false;
        }
        let entry = tables.answer(|| {
            tables
                .get(passwords::TABLE, typed)
                .map(drop)
                .or_else(|| self.login_for(typed).map(drop))
        });
        // A login server knows its users, whichever other tables are awaited.
        matches!(entry, Lookup::Unknown(_))
            && (!self.options().has_login_server() || tables.awaited(passwords::TABLE).is_some())
    }
}
