//! The period and the networks in which an application password or an API token works.

use std::{fmt, net::IpAddr, time::Duration};

use ipnet::IpNet;
use ppsw_base::units::millis;

const DAY_MS: u64 = 86_400_000;

/// How long before the expiry the owner is told.
const NOTICE_MS: u64 = 14 * DAY_MS;

/// The limits of a secret. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialValidity {
    pub expiry: Option<Expiry>,
    /// The secret works everywhere if this is empty.
    pub networks: Vec<IpNet>,
}

/// The end of a secret, unless its owner renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub at_ms: u64,
    /// The time for which a renewal lasts.
    lifetime_ms: u64,
    /// The owner has been reminded of this expiry.
    is_announced: bool,
}

impl Expiry {
    #[must_use]
    pub fn after(lifetime: Duration, now_ms: u64) -> Self {
        let lifetime_ms = millis(lifetime);
        Self { at_ms: now_ms.saturating_add(lifetime_ms), lifetime_ms, is_announced: false }
    }

    const fn lifetime(self) -> Duration {
        Duration::from_millis(self.lifetime_ms)
    }
}

/// A change that the passage of time or a new maximum lifetime requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidityUpdate {
    pub validity: CredentialValidity,
    /// The time of an expiry about which the owner must be told first.
    pub expiry_to_announce: Option<u64>,
}

impl CredentialValidity {
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.expiry.is_some() || !self.networks.is_empty()
    }

    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expiry.is_some_and(|expiry| expiry.at_ms <= now_ms)
    }

    /// Whether a client may use the secret now.
    #[must_use]
    pub fn allows_client(&self, client: IpAddr, now_ms: u64) -> bool {
        let is_in_networks = self.networks.iter().any(|it| it.contains(&client.to_canonical()));
        (is_in_networks || self.networks.is_empty()) && !self.has_expired(now_ms)
    }

    /// Starts the lifetime again. `lifetime_max` is the site's maximum.
    pub fn renew(&mut self, lifetime_max: Option<Duration>, now_ms: u64) {
        let lifetime = match (self.expiry, lifetime_max) {
            (Some(expiry), Some(lifetime_max)) => Some(expiry.lifetime().min(lifetime_max)),
            (Some(expiry), None) => Some(expiry.lifetime()),
            (None, _) => lifetime_max,
        };
        self.expiry = lifetime.map(|lifetime| Expiry::after(lifetime, now_ms));
    }

    /// Returns the change that is due, if any: either the lifetime has to be cut to `lifetime_max`,
    /// the site's maximum, or the owner has to be reminded of the expiry.
    #[must_use]
    pub fn due_update(
        &self,
        lifetime_max: Option<Duration>,
        now_ms: u64,
    ) -> Option<ValidityUpdate> {
        // A secret that predates the maximum must not stop working before its owner can react.
        if let Some(lifetime_max) = lifetime_max {
            let lifetime_max = lifetime_max.max(Duration::from_millis(NOTICE_MS));
            let latest = Expiry::after(lifetime_max, now_ms);
            if self.expiry.is_none_or(|current| {
                current.lifetime() > lifetime_max && current.at_ms > latest.at_ms
            }) {
                let validity = Self { expiry: Some(latest), ..self.clone() };
                return Some(ValidityUpdate { validity, expiry_to_announce: None });
            }
        }

        // The owner is reminded once, and not before half of the lifetime has passed.
        let expiry = self.expiry.filter(|expiry| !expiry.is_announced)?;
        let is_near = expiry.at_ms.saturating_sub(now_ms) <= NOTICE_MS.min(expiry.lifetime_ms / 2);
        if !is_near {
            return None;
        }
        let announced = Expiry { is_announced: true, ..expiry };
        let validity = Self { expiry: Some(announced), ..self.clone() };
        Some(ValidityUpdate { validity, expiry_to_announce: Some(expiry.at_ms) })
    }

    /// Reads the stored form. A secret whose limits cannot be read must not be accepted.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let mut validity = Self::default();
        for word in text.split_whitespace() {
            match word.split_once('=')? {
                ("from", network) => validity.networks.push(network.parse().ok()?),
                ("expiry", values) => {
                    let mut values = values.split('/');
                    validity.expiry = Some(Expiry {
                        at_ms: values.next()?.parse().ok()?,
                        lifetime_ms: values.next()?.parse().ok()?,
                        is_announced: values.next()?.parse().ok()?,
                    });
                }
                _ => return None,
            }
        }
        Some(validity)
    }
}

/// Writes the stored form.
impl fmt::Display for CredentialValidity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::new();
        if let Some(Expiry { at_ms, lifetime_ms, is_announced }) = self.expiry {
            words.push(format!("expiry={at_ms}/{lifetime_ms}/{is_announced}"));
        }
        words.extend(self.networks.iter().map(|network| format!("from={network}")));
        f.write_str(&words.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_works_in_its_networks_until_it_expires() {
        let text = "expiry=50/20/false from=192.0.2.0/24 from=2001:db8::/32";
        let validity = CredentialValidity::read(text).unwrap();
        assert_eq!(validity.to_string(), text);
        let admits = |client: &str, now_ms| validity.allows_client(client.parse().unwrap(), now_ms);
        assert!(admits("::ffff:192.0.2.7", 49) && admits("2001:db8::1", 49));
        assert!(!admits("192.0.3.7", 49) && !admits("192.0.2.7", 50));
        assert_eq!(CredentialValidity::read("from=192.0.2.0/24 hours=9-17"), None);
    }

    #[test]
    fn new_maximum_leaves_time_for_one_notice() {
        let lifetime_max = Some(Duration::from_millis(DAY_MS));
        let mut validity = CredentialValidity::default();
        let mut steps = Vec::new();
        for day in 100..130 {
            if let Some(upkeep) = validity.due_update(lifetime_max, day * DAY_MS) {
                steps.push((day, upkeep.expiry_to_announce));
                validity = upkeep.validity;
            }
        }
        assert_eq!(steps, [(100, None), (107, Some(114 * DAY_MS))]);
        validity.renew(lifetime_max, 130 * DAY_MS);
        assert_eq!(validity.expiry.unwrap().at_ms, 131 * DAY_MS);
    }
}
