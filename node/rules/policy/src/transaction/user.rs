//! Turns a login name into a valid address for header fields, quoting it where necessary.

use ppsw_mail::{
    AddrSpec,
    smtp::{address::is_domain, mailbox_fault},
};

/// Returns the user as an address for `From` and `Sender`. `domain` is for names without a valid
/// one.
pub(super) fn mailbox(user: &str, domain: &str) -> String {
    if user.contains('@') && mailbox_fault(user).is_none() {
        return user.to_owned();
    }
    let (local, domain) = match AddrSpec::new(user).parts() {
        Some((local, user_domain)) if !local.is_empty() && is_domain(user_domain) => {
            (local, user_domain)
        }
        _ => (user, domain),
    };
    let unquoted = format!("{local}@{domain}");
    if is_dot_atom(local) && mailbox_fault(&unquoted).is_none() {
        return unquoted;
    }
    let mut quoted = String::with_capacity(local.len() + 2);
    quoted.push('"');
    for c in local.chars() {
        if matches!(c, '"' | '\\') {
            quoted.push('\\');
        }
        quoted.push(c);
    }
    format!("{quoted}\"@{domain}")
}

/// Whether no dot is at an end or follows another (RFC 5322 §3.2.3).
fn is_dot_atom(local: &str) -> bool {
    local.split('.').all(|atom| !atom.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_becomes_one_mailbox() {
        for (user, expected) in [
            ("spqr1", "spqr1@d.example"),
            ("a+b@x.org", "a+b@x.org"),
            ("a..b@x.org", "a..b@x.org"),
            ("\"a b\"@x.org", "\"a b\"@x.org"),
            ("a b@x.org", "\"a b\"@x.org"),
            ("a@[192.0.2.1]", "a@[192.0.2.1]"),
            ("a..b", "\"a..b\"@d.example"),
            ("@x.org", "\"@x.org\"@d.example"),
            ("a@b c", "\"a@b c\"@d.example"),
            ("a\"b\\", "\"a\\\"b\\\\\"@d.example"),
        ] {
            assert_eq!(mailbox(user, "d.example"), expected, "{user}");
        }
    }

    proptest::proptest! {
        #[test]
        fn each_user_becomes_a_valid_mailbox(user in "[ -~é]{1,60}") {
            let address = mailbox(&user, "d.example");
            proptest::prop_assert_eq!(mailbox_fault(&address), None, "{}", address);
            proptest::prop_assert!(ppsw_mail::escaped_address(&address).is_ascii());
        }
    }
}
