//! The state that all pages share.

use std::sync::Arc;

use ppsw_lists::Keys;

use crate::{cluster::Cluster, oidc::Provider};

/// Settings of the pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// URL at which people reach the node, without a slash at the end.
    pub url: String,
    /// A web server in front of this one that has identified the user.
    pub front: Option<Front>,
}

/// A web server that users sign in to, such as Apache with Shibboleth.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Front {
    /// Field with the name of the user.
    pub user_field: String,
    /// The server proves itself by this value of the field `X-Ppsw-Key`.
    pub key: String,
}

/// The pages of a node. Clones share them.
#[derive(Clone)]
pub struct Site(Arc<Parts>);

/// Parts of a [`Site`].
pub struct Parts {
    pub cluster: Arc<dyn Cluster>,
    pub keys: Keys,
    pub settings: Settings,
    /// Identifies users by OpenID Connect.
    pub provider: Option<Provider>,
}

impl Site {
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        Self(Arc::new(parts))
    }

    /// Whether browsers reach the pages by TLS only.
    pub(crate) fn is_secure(&self) -> bool {
        self.settings.url.starts_with("https://")
    }
}

impl std::ops::Deref for Site {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

impl std::fmt::Debug for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Site").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Address of the client at the other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Client(pub std::net::IpAddr);
