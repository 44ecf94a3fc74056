//! The canonical forms of user names and paths. The tables of `Bücher.example` are in
//! `domains/xn--bcher-kva.example/`.

use std::borrow::Cow;

use icu_normalizer::ComposingNormalizerBorrowed;
use icu_properties::{CodePointSetData, props::DefaultIgnorableCodePoint};

use crate::{AddrSpec, canonical};

/// Returns the form in which the names of users are compared: that of the keys in `users/passwd`.
#[must_use]
pub fn canonical_user(name: &str) -> String {
    match AddrSpec::new(name).parts() {
        Some((local, domain)) => [&local.to_lowercase(), "@", &*canonical(domain)].concat(),
        None => name.to_lowercase(),
    }
}

/// Returns the one spelling of all names that an LDAP directory regards as the same (RFC 4518): in
/// NFKC, without invisible characters, and with single spaces only between words. The case is kept,
/// because it matters to PAM.
#[must_use]
pub fn canonical_login(name: &str) -> String {
    let invisible = CodePointSetData::new::<DefaultIgnorableCodePoint>();
    let visible: String = name.chars().filter(|c| !invisible.contains(*c)).collect();
    let composed = ComposingNormalizerBorrowed::new_nfkc().normalize(&visible);
    // For OpenLDAP, the lower case of `İ` is a plain `i`. For Rust, it has a second dot.
    let composed = composed.replace('İ', "I");
    composed.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the key that all spellings of a login share in account locks and rate limits.
#[must_use]
pub fn login_key(name: &str) -> String {
    // Directories fold these letters too (RFC 3454, table B.2).
    canonical_user(&canonical_login(name)).replace('ς', "σ").replace('ß', "ss")
}

/// Returns the path of a file with the canonical form of the domain in `domains/DOMAIN/…`.
#[must_use]
pub fn canonical_path(path: &str) -> Cow<'_, str> {
    let parts = path.strip_prefix("domains/").and_then(|rest| rest.split_once('/'));
    let Some((domain, table)) = parts else { return Cow::Borrowed(path) };
    match canonical(domain) {
        // A borrowed domain is unchanged only if nothing has been trimmed from it.
        Cow::Borrowed(same) if same.len() == domain.len() => Cow::Borrowed(path),
        other => Cow::Owned(["domains/", &other, "/", table].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_login_become_one() {
        for (typed, expected) in [
            ("c\u{ff41}rl", "carl"),
            ("c\u{ad}a\u{200b}rl\u{fe0f}", "carl"),
            ("\u{a0}carl \u{3000}smith ", "carl smith"),
            ("carl\u{ff20}example.edu", "carl@example.edu"),
            ("jo\u{308}rg", "jörg"),
            ("lİ\u{17f}a", "lIsa"),
        ] {
            assert_eq!(canonical_login(typed), expected);
        }
        for name in ["Jörg", "weiß", "aydın", "οδος", "山田", "UNIT\\seán o'brien"] {
            assert_eq!(canonical_login(name), name);
        }
        assert_eq!(login_key("ΟΔΟΣ"), login_key("οδοσ"));
        assert_eq!(login_key("weiß"), login_key("Weiss"));
        assert_ne!(login_key("rené"), login_key("rene"));
    }

    #[test]
    fn canonical_paths_are_borrowed() {
        let path = "domains/cam.ac.uk/aliases";
        assert!(matches!(canonical_path(path), Cow::Borrowed(same) if same == path));
    }

    #[test]
    fn domains_in_paths_become_canonical() {
        assert_eq!(
            canonical_path("domains/Bücher.example/aliases"),
            "domains/xn--bcher-kva.example/aliases"
        );
        assert_eq!(canonical_path("tables/Bücher"), "tables/Bücher");
    }
}
