//! The site of a node, which is the place whose machines may fail together. A witness is a node that
//! stores mail and votes, but neither accepts nor delivers any.

use ppsw_proto::control::Location;
use serde::{Deserialize, Serialize};

use super::NodeConfig;

/// Longest name of a site. The names appear in tables and in one line of `ppswctl status`.
const SITE_BYTES_MAX: usize = 63;

/// The default site of a witness. A witness is useful only in a place of its own, so it must not
/// share the unnamed site of the other nodes.
const WITNESS_SITE: &str = "witness";

/// The name of a site, in lower case: two spellings must not make one site count as two.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub(super) struct Site(String);

#[derive(Debug, thiserror::Error)]
#[error("expected a site of 1 to {SITE_BYTES_MAX} letters, digits, `.`, `-` or `_`, found {0:?}")]
pub(super) struct InvalidSite(String);

impl TryFrom<String> for Site {
    type Error = InvalidSite;

    fn try_from(name: String) -> Result<Self, InvalidSite> {
        let is_valid = (1..=SITE_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b));
        if is_valid { Ok(Self(name.to_ascii_lowercase())) } else { Err(InvalidSite(name)) }
    }
}

impl NodeConfig {
    /// Returns what the node tells the cluster about its place.
    #[must_use]
    pub fn location(&self) -> Location {
        let default = if self.witness { WITNESS_SITE } else { "" };
        let site = self.site.as_ref().map_or(default, |site| site.0.as_str());
        Location { site: site.to_owned(), witness: self.witness }
    }

    /// Returns a warning if a witness has listeners.
    #[must_use]
    pub fn unused_listeners(&self) -> Option<String> {
        if !self.witness || self.listener.is_empty() {
            return None;
        }
        let warning =
            "a witness takes no mail, so its listeners stay closed: remove them from ppswd.toml";
        Some(warning.to_owned())
    }
}
