//! Reads the expiry and the networks of a new application password or API token from its form.

use std::time::Duration;

use ppsw_base::levels::EXPIRY_LEVEL;
use ppsw_policy::{
    accounts::{CredentialValidity, Expiry},
    tables::line::net,
};

use crate::{entry::Problem, form::Form, site::Site};

const DAY_SECONDS: u64 = 86_400;
const DAYS_MAX: u64 = 3_650;
const NETWORKS_MAX: usize = 10;

/// Returns a lifetime in days, rounded up.
pub(crate) const fn days(lifetime: Duration) -> u64 {
    lifetime.as_secs().div_ceil(DAY_SECONDS)
}

/// Reads the fields `days` and `networks`. `max_lifetime` is the site's maximum lifetime.
pub(crate) fn read(
    site: &Site,
    form: &Form,
    max_lifetime: Option<Duration>,
) -> Result<CredentialValidity, Problem> {
    let chosen = chosen_lifetime(form.get("days").trim(), max_lifetime)?;
    // The shorter of the two applies. If there is neither, the secret never expires.
    let lifetime = chosen.into_iter().chain(max_lifetime).min();
    let expiry = lifetime.map(|lifetime| Expiry::after(lifetime, site.cluster.now_ms()));

    let mut networks = Vec::new();
    for word in form.get("networks").replace([',', ';'], " ").split_whitespace() {
        if networks.len() == NETWORKS_MAX {
            return Err(Problem::new("networks", format!("enter at most {NETWORKS_MAX} networks")));
        }
        let Some(network) = net(word) else {
            let text =
                format!("enter an IP address or a network like 192.0.2.0/24, not {word:.50}");
            return Err(Problem::new("networks", text));
        };
        networks.push(network.trunc());
    }

    let validity = CredentialValidity { expiry, networks };
    if validity.is_limited() && !site.cluster.supports(EXPIRY_LEVEL) {
        let field = if expiry.is_some() { "days" } else { "networks" };
        return Err(Problem::new(
            field,
            "leave this empty until all mail servers have been updated",
        ));
    }
    Ok(validity)
}

fn chosen_lifetime(
    typed: &str,
    max_lifetime: Option<Duration>,
) -> Result<Option<Duration>, Problem> {
    if typed.is_empty() {
        return Ok(None);
    }
    let max_days = max_lifetime.map_or(DAYS_MAX, days);
    match typed.parse::<u64>() {
        Ok(count) if (1..=max_days).contains(&count) => {
            Ok(Some(Duration::from_secs(count.saturating_mul(DAY_SECONDS))))
        }
        _ => Err(Problem::new("days", format!("enter a number from 1 to {max_days}"))),
    }
}
