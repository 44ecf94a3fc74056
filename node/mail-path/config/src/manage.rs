//! `[manage]`: web pages for managers, and the endpoint that sends users of IMAP and POP to their mail store.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use url::{Host, Url};

documented! {
/// Web interface for the managers of domains and lists (`/manage`), and the `auth_http` endpoint
/// for nginx's mail proxy (`/auth`). Use the same values on all nodes, except `address`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ManageConfig {
    /// Address and port of the HTTPS server. It may be the same as `http` if that is a loopback
    /// address, in which case TLS is off.
    pub address: Option<SocketAddr>,
    /// Public URL of the pages, on this node or a load balancer. `certificates` must contain
    /// a certificate for its host name.
    pub url: Option<String>,
    /// Managers are listed by mail address, but may sign in with a user name. The user `anna` counts as
    /// `anna@DOMAIN` for each domain that you list here. If the list is empty, the node uses the policy's
    /// `user_domains` and `qualify_domain`, and the `domain` of each personality for submission.
    pub user_domains: Vec<String>,
    /// Issuer URL of an OpenID Connect provider for signing in. The redirect URI to register there
    /// is `url` followed by `/manage/oidc/return`.
    pub oidc_issuer: Option<String>,
    /// OpenID Connect client ID.
    pub oidc_client_id: Option<String>,
    /// File with the OpenID Connect client secret.
    pub oidc_secret_file: Option<PathBuf>,
    /// CA certificates (PEM) to trust for the OpenID provider. Defaults to the public web CAs.
    pub oidc_ca_file: Option<PathBuf>,
    /// Claim that contains the user name or the mail address. An address in `email` or
    /// `preferred_username` counts only if the provider has verified it.
    pub oidc_claim: String,
    /// Accept the claim in `oidc_claim` even if the provider has not verified it. Set this only if
    /// users cannot choose the claim's value.
    pub oidc_trust_claim: bool,
    /// HTTP header in which a trusted reverse proxy, such as Apache with Shibboleth, passes the user
    /// name. The proxy must strip this header from incoming requests.
    pub front_field: Option<String>,
    /// File with the key that the reverse proxy sends in the `X-Ppsw-Key` header.
    pub front_key_file: Option<PathBuf>,
    /// File with the key that nginx's IMAP and POP proxy sends in the `X-Auth-Key` header of its requests
    /// to `/auth`. If not set, `/auth` is served only on the loopback address, where TLS is off.
    pub auth_key_file: Option<PathBuf>,
    /// IMAP port of the mail stores.
    pub imap_port: u16,
    /// POP port of the mail stores.
    pub pop_port: u16,
}
}

impl Default for ManageConfig {
    fn default() -> Self {
        Self {
            address: None,
            url: None,
            user_domains: Vec::new(),
            oidc_issuer: None,
            oidc_client_id: None,
            oidc_secret_file: None,
            oidc_ca_file: None,
            oidc_claim: "preferred_username".to_owned(),
            oidc_trust_claim: false,
            front_field: None,
            front_key_file: None,
            auth_key_file: None,
            imap_port: 143,
            pop_port: 110,
        }
    }
}

/// A mistake in `[manage]`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ManageError {
    #[error(
        "manage: address = \"{0}\": expected a different port from that of `http`, because passwords need TLS"
    )]
    WithoutTls(SocketAddr),
    #[error("manage: url = \"{0}\": expected a URL such as \"https://mail.example.org\"")]
    Url(String),
    #[error("manage: {name} needs {missing}: expected both or none")]
    Incomplete { name: &'static str, missing: &'static str },
}

impl ManageConfig {
    /// Checks that the settings fit together.
    pub(super) fn check(&self, http: SocketAddr) -> Result<(), ManageError> {
        let Some(address) = self.address else { return Ok(()) };
        if address == http && !http.ip().is_loopback() {
            return Err(ManageError::WithoutTls(address));
        }
        self.parse_host()?;

        check_all_or_none(&[
            ("oidc_issuer", self.oidc_issuer.is_some()),
            ("oidc_client_id", self.oidc_client_id.is_some()),
            ("oidc_secret_file", self.oidc_secret_file.is_some()),
        ])?;
        check_all_or_none(&[
            ("front_field", self.front_field.is_some()),
            ("front_key_file", self.front_key_file.is_some()),
        ])
    }

    /// Returns the host name in `url`, which is also the name of the certificate.
    ///
    /// # Errors
    /// `url` is missing, or is not the root of an HTTP or HTTPS server.
    pub fn host(&self) -> Result<String, String> {
        self.parse_host().map_err(|error| error.to_string())
    }

    /// Returns the port in `url`, unless it is the usual one.
    #[must_use]
    pub fn public_port(&self) -> Option<u16> {
        Url::parse(self.url.as_deref()?).ok()?.port()
    }

    fn parse_host(&self) -> Result<String, ManageError> {
        let text = self.url.as_deref().unwrap_or_default();
        let url = Url::parse(text).map_err(|_| ManageError::Url(text.to_owned()))?;
        let is_bare_origin = url.path() == "/" && url.query().is_none() && !text.ends_with('/');
        match url.host() {
            Some(Host::Domain(host)) if is_bare_origin && url.scheme() == "https" => {
                Ok(host.to_owned())
            }
            Some(host) if is_bare_origin && matches!(url.scheme(), "http" | "https") => {
                Ok(host.to_string())
            }
            _ => Err(ManageError::Url(text.to_owned())),
        }
    }

    /// Resolves relative paths against the directory of the configuration file.
    pub(super) fn resolve_paths(&mut self, base: &Path) {
        let files = [
            &mut self.oidc_secret_file,
            &mut self.oidc_ca_file,
            &mut self.front_key_file,
            &mut self.auth_key_file,
        ];
        for file in files.into_iter().flatten() {
            *file = base.join(&*file);
        }
    }
}

/// Checks settings that work only together. Each is given with its name, and whether it is set.
fn check_all_or_none(settings: &[(&'static str, bool)]) -> Result<(), ManageError> {
    if let Some((name, _)) = settings.iter().find(|(_, is_set)| *is_set)
        && let Some((missing, _)) = settings.iter().find(|(_, is_set)| !is_set)
    {
        return Err(ManageError::Incomplete { name, missing });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_fit_together() {
        let (outside, inside) =
            ("192.0.2.1:2580".parse().unwrap(), "127.0.0.1:2580".parse().unwrap());
        let check = |text: &str, http| toml::from_str::<ManageConfig>(text).unwrap().check(http);
        assert_eq!(check("", outside), Ok(()));
        let url = "url = \"https://mail.example.org\"\n";
        assert_eq!(check(&format!("address = \"192.0.2.1:443\"\n{url}"), outside), Ok(()));
        let local = "address = \"127.0.0.1:2580\"\nurl = \"http://127.0.0.1:2580\"";
        assert_eq!(check(local, inside), Ok(()));
        for (text, expected) in [
            ("address = \"192.0.2.1:2580\"\nurl = \"https://a.example\"", "passwords need TLS"),
            ("address = \"192.0.2.1:443\"", "expected a URL"),
            ("address = \"192.0.2.1:443\"\nurl = \"https://a.example/x\"", "expected a URL"),
            ("address = \"192.0.2.1:443\"\nurl = \"https://a.example/\"", "expected a URL"),
            (
                "address = \"192.0.2.1:443\"\nurl = \"https://a.example\"\noidc_issuer = \"https://b.example\"",
                "oidc_issuer needs oidc_client_id",
            ),
            (
                "address = \"192.0.2.1:443\"\nurl = \"https://a.example\"\nfront_key_file = \"key\"",
                "front_key_file needs front_field",
            ),
        ] {
            let why = check(text, outside).unwrap_err().to_string();
            assert!(why.contains(expected), "{text}: {why}");
        }
    }
}
