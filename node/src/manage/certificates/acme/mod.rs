//! Orders one certificate from a CA (RFC 8555) with `instant-acme`. The challenges are of the type
//! `http-01`, which every node can answer without preparation.

mod registration;
#[cfg(test)]
mod tests;
mod transport;

use std::{sync::Arc, time::Duration};

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, Key, NewOrder,
    Order, OrderStatus, Problem, RetryPolicy,
};
use ppsw_proto::control as pb;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject as _};

use self::{
    registration::Registration,
    transport::{Transport, checked_url},
};
use crate::client::https::Call;

/// Time for a whole order. Some CAs take minutes to issue.
pub(super) const ORDER_TIME_MAX: Duration = Duration::from_secs(15 * 60);

const POLLING: RetryPolicy = RetryPolicy::new().timeout(ORDER_TIME_MAX);

/// Times that an order is resumed, because the library gives up after three refused nonces.
const RESUMPTIONS_MAX: usize = 8;

/// Longest common name (RFC 5280, appendix A).
const COMMON_NAME_BYTES_MAX: usize = 64;

/// Why an order gave no certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    #[error("the CA answered: {0}")]
    Refused(Problem),
    #[error(
        "the CA requires an external account, so repeat the order with --eab-id and --eab-key-file: {0}"
    )]
    NoBinding(Problem),
    #[error("the CA could not validate {name}, whose port 80 must lead to a node: {problem}")]
    NotValidated { name: String, problem: Problem },
    #[error("expected an ACME response ({0}): check the URL of the CA's directory")]
    Protocol(Error),
    #[error(transparent)]
    Other(Error),
    #[error("a stored key cannot sign")]
    Key,
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) if is(&problem, "externalAccountRequired") => {
                Self::NoBinding(problem)
            }
            Error::Api(problem) => Self::Refused(problem),
            Error::Json(_) | Error::Str(_) | Error::Http(_) => Self::Protocol(error),
            _ => Self::Other(error),
        }
    }
}

fn is(problem: &Problem, kind: &str) -> bool {
    let urn = problem.r#type.as_deref().unwrap_or_default();
    urn.strip_prefix("urn:ietf:params:acme:error:") == Some(kind)
}

/// Returns the chain of a new certificate in PEM. The keys of `acme` must be decrypted. The caller
/// limits the time.
pub(super) async fn order(
    web: Arc<dyn Call>,
    settings: &pb::AcmeSettings,
    acme: &pb::AcmeRenewal,
) -> Result<String, AcmeError> {
    let csr = signing_request(&settings.names, &acme.key).ok_or(AcmeError::Key)?;
    let names = Vec::from_iter(settings.names.iter().cloned().map(Identifier::Dns));
    let transport = Transport { web, ca_pem: settings.ca_pem.clone(), registration: None };
    let mut begun = None;
    let mut resumptions = 0;
    loop {
        let attempt = async {
            if let Some(order) = &mut begun {
                return complete(order, &csr).await;
            }
            let account = sign_in(transport.clone(), settings, acme).await?;
            let order = account.new_order(&NewOrder::new(&names)).await?;
            complete(begun.insert(order), &csr).await
        };
        match attempt.await {
            Err(AcmeError::Refused(it)) if is(&it, "badNonce") && resumptions < RESUMPTIONS_MAX => {
                resumptions += 1;
            }
            result => return result,
        }
    }
}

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
/// accept a binding only once.
async fn sign_in(
    mut transport: Transport,
    settings: &pb::AcmeSettings,
    acme: &pb::AcmeRenewal,
) -> Result<Account, AcmeError> {
    let directory = settings.directory.clone();
    checked_url(&directory)?;
    let der = PrivatePkcs8KeyDer::from_pem_slice(&acme.account_key).map_err(|_| AcmeError::Key)?;
    let key = || Key::from_pkcs8_der(der.clone_key()).map(|key| (key, der.clone_key().into()));
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    match builder.from_key(key()?, directory.clone()).await {
        Err(Error::Api(problem)) if is(&problem, "accountDoesNotExist") => {}
        // Some CAs want the binding even for the search. Registering again finds the account too.
        Err(Error::Api(problem)) if is(&problem, "externalAccountRequired") => {}
        found => return Ok(found?.0),
    }
    transport.registration = Some(Arc::new(Registration::new(settings, &der, &acme.binding_key)?));
    let builder = Account::builder_with_http(Box::new(transport));
    Ok(builder.create_from_key(key()?, directory).await?.0)
}

/// Takes an order from its present state to the certificate.
async fn complete(order: &mut Order, csr: &[u8]) -> Result<String, AcmeError> {
    if order.refresh().await?.status == OrderStatus::Pending {
        match validate(order).await {
            Ok(OrderStatus::Ready) => {}
            failed => {
                check_challenges(order).await?;
                failed?;
            }
        }
    }
    if order.state().status == OrderStatus::Ready {
        order.finalize_csr(csr).await?;
    }
    Ok(order.poll_certificate(&POLLING).await?)
}

/// Has the names validated, except those for which the CA remembers an earlier validation.
async fn validate(order: &mut Order) -> Result<OrderStatus, Error> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            let mut challenge = challenge.ok_or("a challenge of the type http-01")?;
            if challenge.status == ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
    }
    order.poll_ready(&POLLING).await
}

/// Returns the error of the first failed challenge, because the order does not say which it was.
async fn check_challenges(order: &mut Order) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|it| it.error.clone()) {
            return Err(AcmeError::NotValidated { name: state.identifier().to_string(), problem });
        }
    }
    Ok(())
}
