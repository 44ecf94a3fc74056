//! Checks the settings of managed domains whose aliases are fetched from a web server.

use ppsw_interface::https::{Password, Url};
use ppsw_proto::control as pb;
use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject},
};

use crate::limits;

const LABEL_BYTES_MAX: usize = 63;

/// An error in the settings of a fetched domain.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("expected a domain of a-z, 0-9, `-`, `_` and dots, not {0:?}")]
    Domain(String),
    #[error("{0}")]
    Url(String),
    #[error("expected a user name of 1 to {max} bytes without `:`, not {user:?}")]
    User { user: String, max: usize },
    #[error("expected a password of 1 to {max} bytes, saw {bytes}")]
    PasswordLength { bytes: usize, max: usize },
    #[error("the password contains a control character")]
    PasswordCharacter,
    #[error("a CA file has at most {} bytes", limits::CA_PEM_BYTES_MAX)]
    CaTooLong,
    #[error("the CA file is not a PEM file: {0}")]
    CaNotPem(pem::Error),
    #[error("a certificate of the CA file cannot be used: {0}")]
    CaUnusable(rustls::Error),
    #[error("the CA file has no certificate; expected PEM")]
    CaEmpty,
}

impl From<SettingsError> for tonic::Status {
    fn from(error: SettingsError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Checks that a password fits into an HTTP header.
pub(crate) fn check_password(password: &Password) -> Result<(), SettingsError> {
    let password = password.expose();
    if password.is_empty() || password.len() > limits::PASSWORD_BYTES_MAX {
        let max = limits::PASSWORD_BYTES_MAX;
        return Err(SettingsError::PasswordLength { bytes: password.len(), max });
    }
    // RFC 7617 section 2.
    if password.chars().any(char::is_control) {
        return Err(SettingsError::PasswordCharacter);
    }
    Ok(())
}

/// Checks the settings of a domain, except the password.
pub(crate) fn check(request: &pb::SetHttpsRequest) -> Result<Url, SettingsError> {
    check_domain(&request.domain)?;
    let url = Url::parse(&request.url).map_err(SettingsError::Url)?;
    check_user(&request.user)?;
    if !request.ca_pem.is_empty() {
        check_ca(&request.ca_pem)?;
    }
    Ok(url)
}

fn check_user(user: &str) -> Result<(), SettingsError> {
    // RFC 7617 section 2: the first colon ends the user name.
    if user.is_empty()
        || user.len() > limits::NAME_BYTES_MAX
        || user.chars().any(|c| c == ':' || c.is_control())
    {
        return Err(SettingsError::User { user: user.to_owned(), max: limits::NAME_BYTES_MAX });
    }
    Ok(())
}

fn check_ca(pem: &str) -> Result<(), SettingsError> {
    if pem.len() > limits::CA_PEM_BYTES_MAX {
        return Err(SettingsError::CaTooLong);
    }
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(SettingsError::CaNotPem)?;
    if certificates.is_empty() {
        return Err(SettingsError::CaEmpty);
    }

    let mut roots = rustls::RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate).map_err(SettingsError::CaUnusable)?;
    }
    Ok(())
}

/// Checks that a managed domain can have this name.
pub(crate) fn check_domain(domain: &str) -> Result<(), SettingsError> {
    if domain.len() <= limits::NAME_BYTES_MAX && domain.split('.').all(is_label) {
        return Ok(());
    }
    Err(SettingsError::Domain(domain.to_owned()))
}

fn is_label(label: &str) -> bool {
    !label.is_empty()
        && label.len() <= LABEL_BYTES_MAX
        && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki;

    #[test]
    fn passwords_are_never_shown() {
        let password = Password::new("hunter2".to_owned());
        assert_eq!(format!("{password:?}"), "Password(…)");
        let request = pb::SetHttpsRequest { password: "hunter2".into(), ..Default::default() };
        let shown = format!("{request:?}");
        assert!(shown.contains("domain") && !shown.contains("hunter2"), "{shown}");
        assert!(check_password(&password).is_ok());
        for bad in [String::new(), "a\nb".to_owned(), "x".repeat(limits::PASSWORD_BYTES_MAX + 1)] {
            assert!(check_password(&Password::new(bad)).is_err());
        }
    }

    fn request(url: &str) -> pb::SetHttpsRequest {
        pb::SetHttpsRequest {
            domain: "d.example".into(),
            url: url.into(),
            user: "ppsw".into(),
            password: "x".into(),
            ca_pem: String::new(),
        }
    }

    #[test]
    fn urls_need_https_and_no_password() {
        let checked_url = |url: &str| check(&request(url)).map(|url| url.to_string());
        assert_eq!(
            checked_url("https://www.x.example/a?b#c").unwrap(),
            "https://www.x.example/a?b"
        );
        assert_eq!(
            checked_url("https://[2001:db8::1]:8443").unwrap(),
            "https://[2001:db8::1]:8443/"
        );
        assert_eq!(
            checked_url("HTTPS://BÜCHER.example/").unwrap(),
            "https://xn--bcher-kva.example/"
        );
        for (url, expected) in [
            ("http://www.x.example/", "begins with https://"),
            ("file:///etc/passwd", "begins with https://"),
            ("https://u@www.x.example/", "--user"),
            ("https://u:hunter2@www.x.example/", "--user"),
            ("https://:hunter2@www.x.example/", "--user"),
            ("www.x.example/a", "not a valid URL"),
            ("https://", "not a valid URL"),
        ] {
            let why = checked_url(url).unwrap_err().to_string();
            assert!(why.contains(expected) && !why.contains("hunter2"), "{url}: {why}");
        }
        assert!(
            checked_url(&format!("https://x.example/{}", "a".repeat(limits::URL_BYTES_MAX)))
                .is_err()
        );
    }

    #[test]
    fn errors_name_the_wrong_setting() {
        let good = request("https://x.example/");
        let with = |change: &dyn Fn(&mut pb::SetHttpsRequest)| {
            let mut request = good.clone();
            change(&mut request);
            check(&request).err().map(|error| error.to_string())
        };
        assert_eq!(with(&|_| {}), None);
        for domain in ["", "D.example", "../x", "a..b", ".a", "a b", "a/b"] {
            let why = with(&|r| r.domain = domain.to_owned()).unwrap();
            assert!(why.contains("expected a domain"), "{why}");
        }
        assert!(with(&|r| r.user = "a:b".to_owned()).unwrap().contains("user name"));
        assert!(with(&|r| r.user.clear()).unwrap().contains("user name"));
        let ca = pki::Authority::found("c0ffee", ppsw_base::UnixMs(1_790_000_000_000));
        let ca = ca.unwrap().0.certificate().to_owned();
        assert_eq!(with(&|r| r.ca_pem.clone_from(&ca)), None);
        assert!(with(&|r| r.ca_pem = "x".to_owned()).unwrap().contains("no certificate"));
        let broken = ca.replace('A', "B");
        assert!(with(&|r| r.ca_pem.clone_from(&broken)).is_some());
    }
}
