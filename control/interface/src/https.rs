//! The address and the password of a web server.

use std::fmt;

use zeroize::Zeroizing;

use crate::limits;

/// A password. It is never logged, and its memory is wiped.
pub struct Password(Zeroizing<String>);

/// An `https://` URL without user and password.
#[derive(Clone, PartialEq, Eq)]
pub struct Url(url::Url);

impl Password {
    /// Wraps a password.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }

    /// Returns the password, to send it to the web server.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(…)")
    }
}

impl Url {
    /// Parses the URL of a file.
    ///
    /// # Errors
    /// Why the URL is not allowed. The text never contains a password from the URL.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > limits::URL_BYTES_MAX {
            return Err(format!("a URL has at most {} bytes", limits::URL_BYTES_MAX));
        }
        let mut url = url::Url::parse(text).map_err(|error| {
            format!("this is not a valid URL ({error}); expected one like https://www.example.org/aliases")
        })?;
        if url.scheme() != "https" {
            return Err(format!(
                "expected a URL that begins with https://, not {}: the password must be encrypted in transit",
                url.scheme()
            ));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err("the URL contains a user or password: use --user and \
                        --password-file, where they are kept secret"
                .to_owned());
        }
        if url.host().is_none() {
            return Err("the URL has no host".to_owned());
        }
        url.set_fragment(None);
        Ok(Self(url))
    }

    /// Returns the URL as the `url` crate's type.
    #[must_use]
    pub const fn as_url(&self) -> &url::Url {
        &self.0
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str())
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
