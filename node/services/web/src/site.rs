//! The state that all pages share.

use std::sync::Arc;

use ppsw_policy::{Service, tokens::TokenKeys};
use tokio::sync::Semaphore;

use crate::{batch::Batches, cluster::Cluster, history::ChangeNumbers, oidc::Provider};

/// How many searches by users a node runs at the same time.
const USER_SEARCHES_MAX: usize = 2;

/// Settings of the pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// URL at which people reach the node, without a slash at the end.
    pub url: String,
    /// The reverse proxy that authenticates users, if there is one.
    pub reverse_proxy: Option<ReverseProxy>,
    /// The ports to which users send their mail.
    pub ports: Vec<(u16, Service)>,
}

/// An authenticating reverse proxy, such as Apache with Shibboleth.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReverseProxy {
    /// Header with the user name.
    pub user_field: String,
    /// Shared secret that the proxy sends in the `X-Ppsw-Key` header.
    pub key: String,
}

/// The pages of a node. Clones share them.
#[derive(Clone)]
pub struct Site(Arc<Shared>);

struct Shared {
    deps: SiteDeps,
    numbers: ChangeNumbers,
    batches: Batches,
    user_searches: Semaphore,
}

/// The dependencies of a [`Site`].
pub struct SiteDeps {
    pub cluster: Arc<dyn Cluster>,
    pub keys: TokenKeys,
    pub settings: Settings,
    /// Identifies users by OpenID Connect.
    pub provider: Option<Provider>,
}

impl Site {
    /// Whether people can sign in without a password that this cluster checks.
    pub(crate) fn has_sign_on(&self) -> bool {
        self.provider.is_some() || self.settings.reverse_proxy.is_some()
    }

    #[must_use]
    pub fn new(deps: SiteDeps) -> Self {
        Self(Arc::new(Shared {
            deps,
            numbers: ChangeNumbers::default(),
            batches: Batches::default(),
            user_searches: Semaphore::new(USER_SEARCHES_MAX),
        }))
    }

    /// Returns the generator of the numbers that identify changes in a history.
    pub(crate) fn numbers(&self) -> &ChangeNumbers {
        &self.0.numbers
    }

    /// Returns the queues in which concurrent subscriptions to a list wait to be saved together.
    pub(crate) fn batches(&self) -> &Batches {
        &self.0.batches
    }

    /// Returns the semaphore that limits how many searches by users run at the same time.
    pub(crate) fn user_searches(&self) -> &Semaphore {
        &self.0.user_searches
    }

    /// Whether browsers reach the pages by TLS only.
    pub(crate) fn is_secure(&self) -> bool {
        self.settings.url.starts_with("https://")
    }
}

impl std::ops::Deref for Site {
    type Target = SiteDeps;

    fn deref(&self) -> &SiteDeps {
        &self.0.deps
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
