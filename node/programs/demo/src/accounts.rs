//! The users of a `dev` cluster, and the certificate of its submission service.

use std::io;

use ppsw_control::pki::generate_key;
use rand::{RngExt as _, distr::Alphanumeric};
use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};
use sha_crypt::{CustomizedPasswordHasher, Params, ShaCrypt};

use super::plan::Account;

/// Maximum number of example users.
pub(super) const USERS: u8 = 9;
/// Length of a password. Nobody can guess 20 characters of 62 kinds.
const PASSWORD_LENGTH: usize = 20;

/// Name in the certificate of the submission service.
pub(super) const SUBMISSION_NAME: &str = "smtp.hermes.cam.ac.uk";

/// Names of the services for mail from elsewhere, and from other servers of the university.
pub(super) const RELAY_NAMES: [&str; 2] = ["mx.cam.ac.uk", "ppsw.cam.ac.uk"];

pub(super) type Authority = CertifiedIssuer<'static, KeyPair>;

/// Returns the users of the built-in policy.
pub(super) fn built_in_users() -> Vec<String> {
    (1..=USERS).map(|number| format!("spqr{number}")).collect()
}

/// Gives users new passwords.
pub(super) fn create(users: impl IntoIterator<Item = String>) -> Vec<Account> {
    users.into_iter().map(|user| Account { user, password: random_password() }).collect()
}

fn random_password() -> String {
    rand::rng().sample_iter(Alphanumeric).take(PASSWORD_LENGTH).map(char::from).collect()
}

/// Returns the user name and the `$6$` hash (crypt(3), SHA-512) of each account.
pub(super) fn hashes(accounts: &[Account]) -> io::Result<Vec<(String, String)>> {
    let mut hashes = Vec::new();
    for Account { user, password } in accounts {
        let salt: [u8; 12] = rand::random();
        let hash = ShaCrypt::SHA512
            .hash_password_customized(password.as_bytes(), &salt, None, None, Params::RECOMMENDED)
            .map_err(|error| io::Error::other(format!("password of {user}: {error}")))?;
        hashes.push((user.clone(), hash.as_str().to_owned()));
    }
    Ok(hashes)
}

/// Creates a self-signed certificate for the submission service. Returns it and its key in PEM.
pub(super) fn submission_certificate() -> Result<(String, String), rcgen::Error> {
    let key = generate_key()?;
    let mut params = CertificateParams::new(vec![SUBMISSION_NAME.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, SUBMISSION_NAME);
    let certificate = params.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Creates a CA. Tests can sign certificates with it, too.
pub(super) fn create_authority() -> Result<Authority, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "CA of ppswd dev");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, generate_key()?)
}

/// Creates the certificate of a service that other mail servers use. Returns it and its key in PEM.
pub(super) fn signed_certificate(
    name: &str,
    issuer: &Authority,
) -> Result<(String, String), rcgen::Error> {
    let key = generate_key()?;
    let mut params = CertificateParams::new(vec![name.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, name);
    let certificate = params.signed_by(&key, issuer)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use sha_crypt::PasswordVerifier;

    use super::*;

    #[test]
    fn hashes_are_crypt_and_verify() {
        let accounts = create(built_in_users());
        let hashes = hashes(&accounts[..1]).unwrap();
        assert!(hashes[0].1.starts_with("$6$"), "{hashes:?}");
        assert!(!hashes[0].1.contains([':', ' ', '#']), "{hashes:?}");
        let hash = sha_crypt::PasswordHash::new(&hashes[0].1).unwrap();
        ShaCrypt::SHA512.verify_password(accounts[0].password.as_bytes(), &hash).unwrap();
        assert!(ShaCrypt::SHA512.verify_password(b"other", &hash).is_err());
    }

    #[test]
    fn certificate_is_pem() {
        let (certificate, key) = submission_certificate().unwrap();
        assert!(certificate.starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(key.contains("PRIVATE KEY-----"));
    }
}
