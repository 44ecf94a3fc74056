//! Decides which user the claims of an OpenID provider name. This module does no I/O.
//!
//! The name decides what somebody may manage, but at many providers people choose their own `email`
//! and `preferred_username` (OpenID Connect Core 1.0 §5.7).
//!
//! A name in these claims that is a mail address therefore counts only if the provider has verified
//! that address, or the operator trusts the claim.

use ppsw_mail::AddrSpec;
use serde_json::Value;

const EMAIL: &str = "email";
const USER_NAME: &str = "preferred_username";

/// The claim that names the user.
#[derive(Clone, Debug)]
pub struct UserClaim {
    pub name: String,
    /// The operator knows that only administrators can set its value.
    pub is_trusted: bool,
}

/// Reasons why claims name no user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoUser {
    #[error("the provider sent no {0}: make it send one, or set oidc_claim")]
    Missing(String),
    #[error(
        "the provider has not verified {0:?}: expected email_verified to be true; \
         set oidc_trust_claim if users cannot choose this name themselves"
    )]
    Unverified(String),
    #[error("the user name is not valid")]
    Invalid,
}

impl UserClaim {
    /// Whether login names are accepted although the operator has not said that they can be
    /// trusted.
    #[must_use]
    pub fn is_doubtful(&self) -> bool {
        self.name == USER_NAME && !self.is_trusted
    }

    /// Whether the ID token alone does not identify the user, so that UserInfo has to be fetched.
    pub(crate) fn needs_user_info(&self, token: &Value) -> bool {
        text_claim(token, &self.name).is_none() || self.user(token, &Value::Null).is_err()
    }

    /// Returns the user that the claims of the ID token and of the UserInfo endpoint name.
    pub(crate) fn user(&self, token: &Value, userinfo: &Value) -> Result<String, NoUser> {
        let sources = [token, userinfo];
        let is_marked_unverified = sources.iter().any(|claims| is_verified(claims) == Some(false));
        // A verification holds only for the address that comes with it.
        let verified_sources = sources.iter().filter(|claims| is_verified(claims) == Some(true));
        let verified_address = verified_sources
            .filter_map(|claims| text_claim(claims, EMAIL))
            .find(|_| !is_marked_unverified);

        let claimed_name = sources.iter().find_map(|claims| text_claim(claims, &self.name));
        let accepted =
            claimed_name.filter(|name| self.accepts(name, verified_address, is_marked_unverified));
        // Google has no user names, so a verified address can take the place of one.
        let fallback = if self.name == USER_NAME { verified_address } else { None };
        let Some(user) = accepted.or(fallback) else {
            return Err(match claimed_name {
                Some(name) => NoUser::Unverified(name.to_owned()),
                None => NoUser::Missing(self.name.clone()),
            });
        };

        if user.contains(char::is_control) {
            return Err(NoUser::Invalid);
        }
        Ok(user.to_owned())
    }

    /// Whether `name`, the value of this claim, can be believed. `verified_address` is the address
    /// that the provider vouches for, and `is_marked_unverified` means that it has marked the
    /// address as unverified.
    fn accepts(
        &self,
        name: &str,
        verified_address: Option<&str>,
        is_marked_unverified: bool,
    ) -> bool {
        let is_proven =
            verified_address.is_some_and(|address| AddrSpec::new(address).is_same(name));
        match self.name.as_str() {
            EMAIL => is_proven || (self.is_trusted && !is_marked_unverified),
            USER_NAME if self.is_trusted => true,
            USER_NAME if AddrSpec::new(name).parts().is_some() => is_proven,
            // An unverified address shows that people can register themselves.
            USER_NAME => !is_marked_unverified,
            // No provider verifies other claims, so an operator who chooses one vouches for it.
            _ => true,
        }
    }
}

fn text_claim<'a>(claims: &'a Value, name: &str) -> Option<&'a str> {
    claims.get(name)?.as_str().map(str::trim).filter(|text| !text.is_empty())
}

/// Whether the provider has verified the mail address, if it says so. Entra ID uses a claim of its
/// own, and some providers send booleans as text.
fn is_verified(claims: &Value) -> Option<bool> {
    let mut flags = ["email_verified", "xms_edov"].into_iter().filter_map(|name| claims.get(name));
    flags.find(|flag| !flag.is_null()).map(|flag| match flag {
        Value::String(text) => text.eq_ignore_ascii_case("true") || text == "1",
        other => other.as_bool() == Some(true),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn user(name: &str, is_trusted: bool, token: &Value, userinfo: &Value) -> Option<String> {
        UserClaim { name: name.to_owned(), is_trusted }.user(token, userinfo).ok()
    }

    #[test]
    fn claims_count_only_if_they_are_verified_or_trusted() {
        let (boss, own) = (Some("boss@x"), Some("own@y"));
        for (name, claims, usual, trusted) in [
            (EMAIL, json!({ EMAIL: boss, "email_verified": true }), boss, boss),
            (EMAIL, json!({ EMAIL: boss, "email_verified": "true" }), boss, boss),
            (EMAIL, json!({ EMAIL: boss, "xms_edov": true }), boss, boss),
            (EMAIL, json!({ EMAIL: boss }), None, boss),
            (EMAIL, json!({ EMAIL: boss, "email_verified": "false" }), None, None),
            (EMAIL, json!({ EMAIL: boss, "email_verified": false, "xms_edov": true }), None, None),
            (USER_NAME, json!({ USER_NAME: boss }), None, boss),
            (
                USER_NAME,
                json!({ USER_NAME: boss, EMAIL: boss, "email_verified": true }),
                boss,
                boss,
            ),
            (USER_NAME, json!({ USER_NAME: boss, EMAIL: own, "email_verified": true }), own, boss),
            (USER_NAME, json!({ USER_NAME: "boss" }), Some("boss"), Some("boss")),
            (USER_NAME, json!({ USER_NAME: "boss", "email_verified": false }), None, Some("boss")),
            (USER_NAME, json!({ EMAIL: boss, "email_verified": true }), boss, boss),
            (USER_NAME, json!({ EMAIL: boss }), None, None),
            ("upn", json!({ "upn": boss }), boss, boss),
            ("upn", json!({ EMAIL: boss, "email_verified": true }), None, None),
        ] {
            for (token, userinfo) in [(&claims, &Value::Null), (&Value::Null, &claims)] {
                assert_eq!(user(name, false, token, userinfo).as_deref(), usual, "{claims}");
                assert_eq!(user(name, true, token, userinfo).as_deref(), trusted, "{claims}");
            }
        }
    }

    #[test]
    fn verification_of_another_address_proves_nothing() {
        let userinfo = json!({ EMAIL: "own@y", "email_verified": true });
        assert_eq!(user(EMAIL, false, &json!({ EMAIL: "boss@x" }), &userinfo), None);
    }
}
