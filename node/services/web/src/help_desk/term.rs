//! Reads what the help desk types as a sender or a recipient.
//!
//! The first row that fits applies:
//!
//! | Typed | Searched for |
//! |---|---|
//! | Nothing, an address or a pattern | That text |
//! | `Anna Smith` or `Smith, Anna` | `*Anna*Smith*@*` |
//! | The name of exactly one user | That user's addresses and aliases |
//! | `anna` | `anna@*` |
//! | `anna.smith` or `example.org` | That domain, and that local part in each user domain |

use ppsw_interface::Pattern;
use ppsw_policy::{Configuration, accounts::Account};

use crate::typed::bare;

/// If this user exists, the routers accept every name, as those of a gateway do.
const NONEXISTENT_USER: &str = "no.such.user.invalid";

/// Returns the addresses or the pattern that a text stands for, if `parse` accepts them.
pub(super) async fn read(
    configuration: &Configuration,
    typed: &str,
    parse: fn(&str) -> Result<Pattern, String>,
) -> Option<Vec<Pattern>> {
    let text = bare(typed);
    let is_pattern = text.is_empty() || text.contains(['@', '*', '<']);
    let texts = if is_pattern { vec![text] } else { patterns_for_name(configuration, &text).await };
    texts.iter().map(|text| parse(text).ok()).collect()
}

/// Interprets a text without an `@`: a user name, a domain, a local part, or a person's name.
async fn patterns_for_name(configuration: &Configuration, name: &str) -> Vec<String> {
    if name.contains(char::is_whitespace) {
        // `Smith, Anna` is Anna Smith.
        let words: Vec<_> = name.rsplit(',').flat_map(str::split_whitespace).collect();
        return vec![format!("*{}*@*", words.join("*"))];
    }
    if let Some(account) = unambiguous_account(configuration, name) {
        let mut addresses = configuration.addresses_of(&account).await;
        addresses.extend(configuration.aliases_of(&account));
        return addresses;
    }
    if !name.contains('.') {
        return vec![format!("{name}@*")];
    }

    // A local part such as `anna.smith` looks like a domain, so search for both.
    let mut patterns = vec![format!("*@{name}")];
    let domains = configuration.options().user_domains().iter();
    patterns.extend(domains.map(|domain| format!("{name}@{domain}")));
    patterns
}

/// Returns the account with this name, unless the name may also mean something else.
fn unambiguous_account(configuration: &Configuration, name: &str) -> Option<Account> {
    let account = configuration.account(name)?;
    let accepts_every_name = configuration.account(NONEXISTENT_USER).is_some();
    if accepts_every_name || has_namesake(configuration, name, &account) {
        return None;
    }
    Some(account)
}

/// Whether a name is somebody else's in another domain of the site.
fn has_namesake(configuration: &Configuration, name: &str, account: &Account) -> bool {
    let domains = configuration.options().user_domains().iter();
    let mut owners =
        domains.filter_map(|domain| configuration.owner_of(&format!("{name}@{domain}")));
    owners.any(|owner| owner != *account)
}
