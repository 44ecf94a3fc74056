//! Names the cookies of the sign-ins that a browser has begun at the OpenID provider. Each has its
//! own, so that several tabs can sign in at once. This module does no I/O.

use axum::http::HeaderMap;

use crate::session;

/// The cookie of the newest sign-in. Nodes before version 0.5.0 know only this one.
pub(crate) const NEWEST: &str = "ppswitch-visit";

/// The total size allowed for the cookies of earlier sign-ins, which is enough for about six. A
/// limit is needed because any site can make a browser begin sign-ins, and reverse proxies refuse
/// long headers.
const EARLIER_BYTES_MAX: usize = 2_048;

/// Returns the name of the cookie for the sign-in with this `state`.
pub(crate) fn name(state: &str) -> String {
    format!("{NEWEST}-{state}")
}

/// Returns the cookies that must make room for a new one. Browsers send the oldest first (RFC 6265
/// §5.4).
pub(crate) fn surplus(headers: &HeaderMap) -> Vec<&str> {
    let prefix = name("");
    let earlier: Vec<_> =
        session::cookies(headers).filter(|(name, _)| name.starts_with(&prefix)).collect();
    let mut bytes = 0;
    let mut surplus = Vec::new();
    for (name, value) in earlier.into_iter().rev() {
        bytes += name.len() + value.len();
        if bytes > EARLIER_BYTES_MAX {
            surplus.push(name);
        }
    }
    surplus
}

/// Returns the values that may belong to the sign-in with this `state`.
pub(crate) fn values<'h>(headers: &'h HeaderMap, state: &str) -> Vec<&'h str> {
    let names = [&name(state), NEWEST];
    names.into_iter().filter_map(|name| session::cookie(headers, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(cookies: &str) -> HeaderMap {
        HeaderMap::from_iter([(axum::http::header::COOKIE, cookies.parse().unwrap())])
    }

    #[test]
    fn first_tab_finds_its_cookie_after_a_second_has_begun() {
        let headers = sent("ppswitch-visit-a=1; ppswitch-visit=2; ppswitch-visit-b=2");
        assert_eq!(values(&headers, "a"), ["1", "2"]);
        assert_eq!(values(&sent("ppswitch-visit=old"), "c"), ["old"]);
        assert!(surplus(&headers).is_empty());
    }

    #[test]
    fn oldest_cookies_make_room() {
        let cookies = ["other", NEWEST, &name("a"), &name("b"), &name("c")]
            .map(|name| format!("{name}={}", "x".repeat(900)));
        assert_eq!(surplus(&sent(&cookies.join("; "))), [name("a")]);
    }
}
