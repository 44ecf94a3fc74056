//! Orders one certificate from a CA (RFC 8555) with `instant-acme`.
//!
//! After signing in to its account, the client opens an *order*, which has an *authorization* for
//! each name. It proves control of a name by answering a *challenge*, over HTTP or in the DNS. When
//! all names are validated, it sends a signing request, and downloads the certificate.
//!
//! The CA keeps the state of the order, so an interrupted attempt continues where it has stopped.

mod dns_records;
mod registration;
mod renewal_info;
#[cfg(test)]
mod tests;
mod transport;

use std::{sync::Arc, time::Duration};

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, Key, NewOrder,
    Order, OrderStatus, Problem, RetryPolicy,
};
use ppsw_client::https::{Call, FetchError};
use ppsw_proto::control as pb;
use ppsw_sys::command::CommandError;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _};
use tokio::time::timeout;

pub(super) use self::renewal_info::{RenewalInfo, renewal_info};
use self::{
    dns_records::DnsRecords,
    registration::Registration,
    transport::{Busy, Transport, checked_url},
};

/// Time to open an order, and then to complete it. Some CAs take minutes to issue.
const ORDER_TIME_MAX: Duration = Duration::from_secs(15 * 60);

const POLLING: RetryPolicy = RetryPolicy::new().timeout(ORDER_TIME_MAX);

/// The number of retries after the CA has refused a request for an outdated nonce or order state.
/// The library itself gives up after three refused nonces.
const STALE_REQUEST_RETRIES_MAX: usize = 8;

/// Longest common name (RFC 5280, appendix A).
const COMMON_NAME_BYTES_MAX: usize = 64;

/// Why an order gave no certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AcmeError {
    #[error("the CA answered: {0}")]
    Refused(Problem),
    #[error(
        "the CA requires an external account, so repeat the order with --eab-id and --eab-key-file: {0}"
    )]
    NoBinding(Problem),
    #[error("the CA could not validate {name}, {requirement}: {problem}")]
    NotValidated { name: String, requirement: &'static str, problem: Box<Problem> },
    #[error("the CA wants to validate {0:?}, which was not ordered")]
    OtherName(String),
    #[error(
        "the CA does not offer this type of challenge for {0}: choose another with --challenge"
    )]
    NoChallenge(String),
    #[error("dns-01 needs acme_dns_command in ppswd.toml: set it on every node, and restart them")]
    NoDnsCommand,
    #[error("acme_dns_command: {0}")]
    DnsCommand(CommandError),
    #[error("the CA has not finished the order in time")]
    Timeout,
    #[error("expected an ACME response ({0}): check the URL of the CA's directory")]
    Protocol(Error),
    #[error(transparent)]
    Other(Error),
    #[error("a stored key cannot sign")]
    Key,
}

impl AcmeError {
    /// Returns the error of our transport that the library has wrapped, if it is a `T`.
    fn cause<T: std::error::Error + 'static>(&self) -> Option<&T> {
        match self {
            Self::Other(Error::Other(cause)) => cause.downcast_ref(),
            _ => None,
        }
    }

    /// Returns the pause that the CA has asked for.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        self.cause::<Busy>()?.retry_after
    }

    /// Whether the same order may succeed later.
    ///
    /// A missing DNS command counts, because it is a setting of this node and no fault of the
    /// order.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(self, Self::Timeout | Self::NoDnsCommand | Self::DnsCommand(_))
            || self.is_stale_request()
            || self.cause::<Busy>().is_some()
            || self
                .cause::<FetchError>()
                .is_some_and(|error| !matches!(error, FetchError::Status(_)))
    }

    /// Whether the CA has refused a request only because it was out of date.
    ///
    /// Each request carries a *nonce*, a token from the CA that is valid once, and `badNonce` asks
    /// for a retry with a fresh one. `orderNotReady` answers a signing request for an order in
    /// another state than we thought. Both can happen if a request reaches the CA twice.
    fn is_stale_request(&self) -> bool {
        let Self::Refused(problem) = self else { return false };
        has_type(problem, "badNonce") || has_type(problem, "orderNotReady")
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) if has_type(&problem, "externalAccountRequired") => {
                Self::NoBinding(problem)
            }
            Error::Api(problem) => Self::Refused(problem),
            Error::Json(_) | Error::Str(_) | Error::Http(_) => Self::Protocol(error),
            Error::Timeout(_) => Self::Timeout,
            _ => Self::Other(error),
        }
    }
}

fn has_type(problem: &Problem, kind: &str) -> bool {
    let urn = problem.r#type.as_deref().unwrap_or_default();
    urn.strip_prefix("urn:ietf:params:acme:error:") == Some(kind)
}

/// One attempt to get a certificate. The caller stores the order's URL between [`Self::open`] and
/// [`Self::complete`], so that a later attempt can resume the order.
pub(super) struct OrderAttempt<'a> {
    pub(super) web: Arc<dyn Call>,
    pub(super) settings: &'a pb::AcmeSettings,
    /// The state of the renewal, with its keys decrypted.
    pub(super) acme: &'a pb::AcmeRenewal,
    /// The certificate that is renewed, if the CA has given renewal information for it.
    pub(super) replaces: Option<&'a pb::IssuedCertificate>,
    /// The program and arguments of `acme_dns_command`, which publishes the TXT records for DNS
    /// challenges. `None` if this node has none.
    pub(super) dns_command: Option<&'a [String]>,
}

impl OrderAttempt<'_> {
    /// Returns the stored order if the CA can still complete it, or else a new one.
    pub(super) async fn open(&self) -> Result<Order, AcmeError> {
        let opened = async {
            for _ in 0..STALE_REQUEST_RETRIES_MAX {
                match self.find_or_create().await {
                    Err(error) if error.is_stale_request() => {}
                    result => return result,
                }
            }
            self.find_or_create().await
        };
        timeout(ORDER_TIME_MAX, opened).await.map_err(|_| AcmeError::Timeout)?
    }

    /// Returns the chain of the new certificate in PEM.
    pub(super) async fn complete(&self, mut order: Order) -> Result<String, AcmeError> {
        let mut records = DnsRecords::new(self.dns_command);
        let completed = async {
            for _ in 0..STALE_REQUEST_RETRIES_MAX {
                match self.advance(&mut order, &mut records).await {
                    Err(error) if error.is_stale_request() => {}
                    result => return result,
                }
            }
            self.advance(&mut order, &mut records).await
        };
        let chain = timeout(ORDER_TIME_MAX, completed).await;
        // This is outside the timeout, so that the TXT records are removed even if time has run
        // out.
        records.clean_up().await;
        chain.map_err(|_| AcmeError::Timeout)?
    }

    /// Signs in, and returns the stored order if it is still usable, or else a new one.
    async fn find_or_create(&self) -> Result<Order, AcmeError> {
        let ca_pem = self.settings.ca_pem.clone();
        let transport = Transport { web: Arc::clone(&self.web), ca_pem, registration: None };
        let account = sign_in(transport, self.settings, self.acme).await?;
        if !self.acme.order_url.is_empty()
            && let Some(mut order) =
                unless_refused(account.order(self.acme.order_url.clone()).await)?
            && order.state().status != OrderStatus::Invalid
        {
            return Ok(order);
        }

        self.create_order(&account).await
    }

    /// Opens a new order, which names the certificate that it replaces if the CA allows that.
    async fn create_order(&self, account: &Account) -> Result<Order, AcmeError> {
        let names = Vec::from_iter(self.settings.names.iter().cloned().map(Identifier::Dns));
        if let Some(old) = self.replaces.and_then(renewal_info::identifier) {
            // The CA refuses this if an abandoned order has claimed the certificate, for example.
            let renewal = NewOrder::new(&names).replaces(old);
            if let Some(order) = unless_refused(account.new_order(&renewal).await)? {
                return Ok(order);
            }
        }
        Ok(account.new_order(&NewOrder::new(&names)).await?)
    }

    /// Takes an order from its present state to the certificate.
    async fn advance(
        &self,
        order: &mut Order,
        records: &mut DnsRecords<'_>,
    ) -> Result<String, AcmeError> {
        // A resumed order may be in any state, so the steps that it has passed are skipped. An
        // invalid order cannot be saved, but `prove_control` finds out which name has failed.
        if matches!(order.refresh().await?.status, OrderStatus::Pending | OrderStatus::Invalid) {
            self.prove_control(order, records).await?;
        }

        if order.state().status == OrderStatus::Ready {
            let csr =
                signing_request(&self.settings.names, &self.acme.key).ok_or(AcmeError::Key)?;
            order.finalize_csr(&csr).await?;
        }
        Ok(order.poll_certificate(&POLLING).await?)
    }

    /// Answers the challenges of an order, and waits for the CA's verdict.
    async fn prove_control(
        &self,
        order: &mut Order,
        records: &mut DnsRecords<'_>,
    ) -> Result<(), AcmeError> {
        // HTTP challenges need no preparation. Every node can compute the answer from the token in
        // the CA's request and the public key of the account.
        if self.settings.dns_challenge {
            self.publish_dns_challenges(order, records).await?;
        }
        match self.validate(order).await {
            Ok(OrderStatus::Ready) => {}
            Err(error) if error.is_temporary() => return Err(error),
            failed => {
                // Prefer the error of a challenge, which names the host that has failed.
                self.check_challenges(order).await?;
                failed?;
            }
        }
        Ok(())
    }

    /// Publishes a TXT record for each pending authorization of the order.
    async fn publish_dns_challenges(
        &self,
        order: &mut Order,
        records: &mut DnsRecords<'_>,
    ) -> Result<(), AcmeError> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let name = authorization.identifier().to_string().to_ascii_lowercase();
            if authorization.status == AuthorizationStatus::Pending
                && let Some(challenge) = authorization.challenge(ChallengeType::Dns01)
            {
                // The command can change our zones, so it gets no text that the CA has chosen.
                if !self.settings.names.contains(&name) {
                    return Err(AcmeError::OtherName(name));
                }
                records.publish(&name, challenge.key_authorization().dns_value()).await?;
            }
        }
        Ok(())
    }

    /// Has the names validated, except those for which the CA remembers an earlier validation.
    async fn validate(&self, order: &mut Order) -> Result<OrderStatus, AcmeError> {
        let kind =
            if self.settings.dns_challenge { ChallengeType::Dns01 } else { ChallengeType::Http01 };
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let name = authorization.identifier().to_string();
                let challenge = authorization.challenge(kind.clone());
                let mut challenge = challenge.ok_or(AcmeError::NoChallenge(name))?;
                // `set_ready` asks the CA to check our answer. If the challenge is no longer
                // pending, an earlier attempt has asked already.
                if challenge.status == ChallengeStatus::Pending {
                    challenge.set_ready().await?;
                }
            }
        }
        Ok(order.poll_ready(&POLLING).await?)
    }

    /// Returns the error of the first failed challenge, because the order does not say which it
    /// was.
    async fn check_challenges(&self, order: &mut Order) -> Result<(), AcmeError> {
        let requirement = if self.settings.dns_challenge {
            "whose TXT record must be on all name servers when acme_dns_command ends"
        } else {
            "whose port 80 must lead to a node"
        };
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let state = authorization.refresh().await?;
            if let Some(problem) =
                state.challenges.iter().find_map(|challenge| challenge.error.clone())
            {
                let name = state.identifier().to_string();
                return Err(AcmeError::NotValidated {
                    name,
                    requirement,
                    problem: Box::new(problem),
                });
            }
        }
        Ok(())
    }
}

/// Turns a permanent error into `None`, so that the caller falls back to a new order. A temporary
/// error is passed on.
fn unless_refused(result: Result<Order, Error>) -> Result<Option<Order>, AcmeError> {
    match result.map_err(AcmeError::from) {
        Ok(order) => Ok(Some(order)),
        Err(error) if error.is_temporary() => Err(error),
        Err(error) => {
            tracing::info!(error = error.to_string(), "falling back to a new ACME order");
            Ok(None)
        }
    }
}

/// Returns a certificate signing request in DER. `key` is in PEM.
fn signing_request(names: &[String], key: &[u8]) -> Option<Vec<u8>> {
    let key = KeyPair::from_pem(str::from_utf8(key).ok()?).ok()?;
    let mut params = CertificateParams::new(names.to_vec()).ok()?;
    params.distinguished_name = DistinguishedName::new();
    if let Some(name) = names.iter().find(|name| name.len() <= COMMON_NAME_BYTES_MAX) {
        params.distinguished_name.push(DnType::CommonName, name.as_str());
    }
    Some(params.serialize_request(&key).ok()?.der().to_vec())
}

/// Finds the account of the stored key, or creates it. The search comes first, because many CAs
/// accept an external account binding (the proof of a customer's account) only once.
async fn sign_in(
    mut transport: Transport,
    settings: &pb::AcmeSettings,
    acme: &pb::AcmeRenewal,
) -> Result<Account, AcmeError> {
    let directory = settings.directory.clone();
    checked_url(&directory)?;
    let der = PrivatePkcs8KeyDer::from_pem_slice(&acme.account_key).map_err(|_| AcmeError::Key)?;

    let builder = Account::builder_with_http(Box::new(transport.clone()));
    match builder.from_key(account_key(&der)?, directory.clone()).await {
        Err(Error::Api(problem)) if has_type(&problem, "accountDoesNotExist") => {}
        // Some CAs want the binding even for the search. Registering again finds the account too.
        Err(Error::Api(problem)) if has_type(&problem, "externalAccountRequired") => {}
        lookup => {
            let (account, _credentials) = lookup?;
            return Ok(account);
        }
    }

    // The library sends a contact and a binding only with a key that it has generated itself. Ours
    // is stored beforehand, so the transport adds both to the library's request.
    transport.registration = Some(Arc::new(Registration::new(settings, &der, &acme.binding_key)?));
    let builder = Account::builder_with_http(Box::new(transport));
    let (account, _credentials) = builder.create_from_key(account_key(&der)?, directory).await?;
    Ok(account)
}

/// Returns the account key both parsed and encoded, as the library needs it.
fn account_key(der: &PrivatePkcs8KeyDer<'_>) -> Result<(Key, PrivateKeyDer<'static>), Error> {
    let key = Key::from_pkcs8_der(der.clone_key())?;
    Ok((key, der.clone_key().into()))
}
