//! Reads what the help desk types as a sender or a recipient.

use ppsw_control::Pattern;
use ppsw_policy::{Configuration, accounts::Account};

use crate::typed::bare;

/// If this user exists, the routers accept every name, as those of a gateway do.
const NOBODY: &str = "no.such.user.invalid";

/// Returns the addresses or the pattern that a text stands for, if `parse` accepts them.
pub(super) async fn read(
    configuration: &Configuration,
    typed: &str,
    parse: fn(&str) -> Result<Pattern, String>,
) -> Option<Vec<Pattern>> {
    let text = bare(typed);
    let is_pattern = text.is_empty() || text.contains(['@', '*', '<']);
    let texts = if is_pattern { vec![text] } else { of_name(configuration, &text).await };
    texts.iter().map(|text| parse(text).ok()).collect()
}

/// Interprets a text without an `@`: a user name, a domain, a local part, or a person's name.
async fn of_name(configuration: &Configuration, name: &str) -> Vec<String> {
    if name.contains(char::is_whitespace) {
        // `Smith, Anna` is Anna Smith.
        let words: Vec<_> = name.rsplit(',').flat_map(str::split_whitespace).collect();
        return vec![format!("*{}*@*", words.join("*"))];
    }
    if let Some(account) = configuration.account(name)
        && configuration.account(NOBODY).is_none()
        && !has_namesake(configuration, name, &account)
    {
        let mut addresses = configuration.addresses_of(&account).await;
        addresses.extend(configuration.aliases_of(&account));
        return addresses;
    }
    if !name.contains('.') {
        return vec![format!("{name}@*")];
    }
    // `anna.smith` looks like a domain.
    let own =
        configuration.options().user_domains().iter().map(|domain| format!("{name}@{domain}"));
    [format!("*@{name}")].into_iter().chain(own).collect()
}

/// Whether a name is somebody else's in another domain of the site.
fn has_namesake(configuration: &Configuration, name: &str, account: &Account) -> bool {
    let domains = configuration.options().user_domains().iter();
    let mut owners =
        domains.filter_map(|domain| configuration.owner_of(&format!("{name}@{domain}")));
    owners.any(|owner| owner != *account)
}
