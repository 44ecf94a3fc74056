//! The configuration, as sessions use it.

use std::{net::IpAddr, sync::Arc};

use async_trait::async_trait;
use ppsw_policy::{
    AddressPlace, Configuration, Connection, ContentNeeds, Decision, Endpoints, EvaluationContext,
    Filter, Options, Personality, Rewriting, Signing, Stage, Transaction,
    accounts::ApplicationPassword,
};
use ppsw_spool::queue::SenderKind;

use crate::shared::grace::Grace;

/// Provides the current configuration, which may change between two commands.
pub trait Rules: Send + Sync + 'static {
    fn current(&self) -> Arc<dyn Policy>;
    /// Returns the grace period after a push, if one is in force, and the configuration that it belongs to.
    fn grace(&self) -> Option<(Arc<Grace>, Arc<Configuration>)> {
        None
    }
}

/// One version of the configuration, as sessions see it.
#[async_trait]
pub trait Policy: Send + Sync {
    /// Returns the personality of a connection.
    fn personality(&self, ends: Endpoints) -> Personality;
    /// Runs the rules of one stage.
    async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision;
    /// Prepares the rates that rules may count for this client. See
    /// [`Configuration::expect_rates`].
    fn expect_rates(
        &self,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) {
        let _ = (connection, transaction, eval_context);
    }
    /// [`Configuration::inspects_content`].
    fn inspects_content(&self, acl: &str) -> Option<ContentNeeds> {
        let _ = acl;
        None
    }
    /// [`Configuration::session_milters`].
    fn session_milters(
        &self,
        stage: Stage,
        connection: &Connection,
        eval_context: &EvaluationContext,
    ) -> Vec<Arc<Filter>> {
        let _ = (stage, connection, eval_context);
        Vec::new()
    }
    /// Whether mail of a user gets tagged return paths. See [`Configuration::tags`].
    fn tags(&self, _user: &str) -> bool {
        false
    }
    /// [`Configuration::sender_kind`].
    async fn sender_kind(
        &self,
        connection: &mut Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> SenderKind {
        let _ = (sender, recipient, eval_context);
        if connection.authenticated.is_some() { SenderKind::User } else { SenderKind::Stranger }
    }
    /// [`Configuration::signing`].
    async fn signing(
        &self,
        kind: SenderKind,
        connection: &Connection,
        transaction: &Transaction,
        given_sender: &str,
    ) -> Signing {
        let _ = (kind, connection, transaction, given_sender);
        Signing::Stranger
    }
    /// [`Configuration::authenticates_senders`].
    fn authenticates_senders(&self, acl: &str) -> bool {
        let _ = acl;
        false
    }
    /// [`Configuration::knows_settings`].
    fn knows_settings(&self, acl: &str) -> bool {
        let _ = acl;
        false
    }
    /// [`Configuration::trusts_sealer`].
    fn trusts_sealer(&self, domain: &str) -> bool {
        let _ = domain;
        false
    }
    /// [`Configuration::takes_scram`].
    fn takes_scram(&self) -> bool {
        false
    }
    /// [`Configuration::scram_decoy`].
    fn scram_decoy(&self, _user: &str) -> ppsw_policy::Decoy {
        ppsw_policy::Decoy::default()
    }
    /// Returns the hash of a user's password.
    fn password_hash(&self, user: &str) -> Option<&str>;
    /// [`Configuration::application_password`], with the name of the account.
    async fn application_password(
        &self,
        _user: &str,
        _secret: &[u8],
    ) -> Option<(String, ApplicationPassword)> {
        None
    }
    /// [`Configuration::is_valid_password`].
    fn is_valid_password(&self, _user: &str, _password: &ApplicationPassword) -> bool {
        false
    }
    /// Returns the options outside rules.
    fn options(&self) -> &Options;
    /// Whether the client is trusted to name the user for whom it submits (`mua` in `addrparams`).
    fn is_mua(&self, client: IpAddr) -> bool;
    /// Whether the client is asked for a certificate when TLS begins (`tls_try_verify_hosts`).
    fn asks_certificate(&self, client: IpAddr, name: Option<&str>) -> bool;
    /// Whether its certificate may be one for servers (`tls_server_certificate_hosts`).
    fn accepts_server_certificate(&self, _client: IpAddr, _name: Option<&str>) -> bool {
        false
    }
    /// Rewrites an address of an accepted message; `None`: it stays as it is.
    fn rewrite(&self, address: &str, place: AddressPlace) -> Option<Rewriting>;
    /// Whether addresses in headers may be rewritten.
    fn rewrites_headers(&self) -> bool;
    /// Rewrites the addresses in a header (fields only), and returns it with the changes; `None`:
    /// there are none.
    fn rewrite_header(
        &self,
        header: &[u8],
        keeps_author: bool,
    ) -> Option<(Vec<u8>, Vec<Rewriting>)>;
    /// Whether the client is one of our hosts, which have their own limits and the reserve
    /// (`smtp_reserve_hosts`).
    fn is_relay_host(&self, client: IpAddr) -> bool;
}

#[async_trait]
impl Policy for Configuration {
    fn personality(&self, ends: Endpoints) -> Personality {
        self.personality_of(ends)
    }

    async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        Self::check(self, stage, connection, transaction, eval_context).await
    }

    fn expect_rates(
        &self,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) {
        Self::expect_rates(self, connection, transaction, eval_context);
    }

    fn inspects_content(&self, acl: &str) -> Option<ContentNeeds> {
        Self::inspects_content(self, acl)
    }

    fn session_milters(
        &self,
        stage: Stage,
        connection: &Connection,
        eval_context: &EvaluationContext,
    ) -> Vec<Arc<Filter>> {
        Self::session_milters(self, stage, connection, eval_context)
    }

    fn tags(&self, user: &str) -> bool {
        Self::tags(self, user)
    }

    async fn sender_kind(
        &self,
        connection: &mut Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> SenderKind {
        Self::sender_kind(self, connection, sender, recipient, eval_context).await
    }

    async fn signing(
        &self,
        kind: SenderKind,
        connection: &Connection,
        transaction: &Transaction,
        given_sender: &str,
    ) -> Signing {
        Self::signing(self, kind, connection, transaction, given_sender).await
    }

    fn authenticates_senders(&self, acl: &str) -> bool {
        Self::authenticates_senders(self, acl)
    }

    fn knows_settings(&self, acl: &str) -> bool {
        Self::knows_settings(self, acl)
    }

    fn trusts_sealer(&self, domain: &str) -> bool {
        Self::trusts_sealer(self, domain)
    }

    fn takes_scram(&self) -> bool {
        Self::takes_scram(self)
    }
    fn scram_decoy(&self, user: &str) -> ppsw_policy::Decoy {
        Self::scram_decoy(self, user)
    }

    fn password_hash(&self, user: &str) -> Option<&str> {
        Self::password_hash(self, user)
    }

    async fn application_password(
        &self,
        user: &str,
        secret: &[u8],
    ) -> Option<(String, ApplicationPassword)> {
        let password = Self::application_password(self, user, secret).await?;
        Some((self.account(user)?.name().to_owned(), password))
    }

    fn is_valid_password(&self, user: &str, password: &ApplicationPassword) -> bool {
        Self::is_valid_password(self, user, password)
    }

    fn options(&self) -> &Options {
        Self::options(self)
    }

    fn is_mua(&self, client: IpAddr) -> bool {
        self.says_yes(client, "mua")
    }

    fn asks_certificate(&self, client: IpAddr, name: Option<&str>) -> bool {
        Self::asks_certificate(self, client.to_canonical(), name)
    }

    fn accepts_server_certificate(&self, client: IpAddr, name: Option<&str>) -> bool {
        Self::accepts_server_certificate(self, client.to_canonical(), name)
    }

    fn rewrite(&self, address: &str, place: AddressPlace) -> Option<Rewriting> {
        Self::rewrite(self, address, place)
    }

    fn rewrites_headers(&self) -> bool {
        Self::rewrites_headers(self)
    }

    fn rewrite_header(
        &self,
        header: &[u8],
        keeps_author: bool,
    ) -> Option<(Vec<u8>, Vec<Rewriting>)> {
        Self::rewrite_header(self, header, keeps_author)
    }

    fn is_relay_host(&self, client: IpAddr) -> bool {
        self.is_reserve_host(client.to_canonical())
    }
}
