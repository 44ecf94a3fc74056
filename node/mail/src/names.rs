//! The canonical forms of user names and paths. The tables of `Bücher.example` are in
//! `domains/xn--bcher-kva.example/`.

use std::borrow::Cow;

use crate::{AddrSpec, canonical};

/// Returns the form in which the names of users are compared: that of the keys in `users/passwd`.
#[must_use]
pub fn canonical_user(name: &str) -> String {
    match AddrSpec::new(name).parts() {
        Some((local, domain)) => [&local.to_lowercase(), "@", &*canonical(domain)].concat(),
        None => name.to_lowercase(),
    }
}

/// Returns the path of a file with the canonical form of the domain in `domains/DOMAIN/…`.
#[must_use]
pub fn canonical_path(path: &str) -> Cow<'_, str> {
    let parts = path.strip_prefix("domains/").and_then(|rest| rest.split_once('/'));
    let Some((domain, table)) = parts else { return Cow::Borrowed(path) };
    match canonical(domain) {
        Cow::Borrowed(same) if same.len() == domain.len() => Cow::Borrowed(path),
        other => Cow::Owned(["domains/", &other, "/", table].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
