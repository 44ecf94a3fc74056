//! Recognises the replies with which a server asks its client to slow down.

/// Status codes that mean nothing else: Gmail's, and those of Exchange Online and Outlook.com.
const STATUS_OF_RATE: [&str; 5] = ["4.7.28", "4.7.500", "4.7.650", "4.7.651", "4.7.652"];

/// Other servers use the general codes `4.7.x`, as greylisting does, so their words must decide.
const WORDS_OF_RATE: [&str; 8] = [
    "rate limit",
    "rate-limit",
    "ratelimit",
    "rate exceeded",
    "throttl",
    "too fast",
    "too much mail",
    "unexpected volume",
];
const WORDS_OF_CONNECTIONS: [&str; 2] = ["too many connections", "too many concurrent"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Throttling {
    /// The server objects to the rate, so neither a new connection nor another of its hosts helps.
    Rate,
    /// The server is busy, or has had enough of this connection.
    Busy,
}

pub(super) fn of(code: u16, lines: &[String]) -> Option<Throttling> {
    if code / 100 != 4 {
        return None;
    }
    let text = lines.join(" ").to_ascii_lowercase();
    let status = text.split(' ').next().unwrap_or_default();
    // An address in the reply is chosen by the sender, and says nothing about the server.
    let own_words: Vec<&str> = text.split(' ').filter(|word| !word.contains('@')).collect();
    let own_words = own_words.join(" ");
    let is_policy = code == 421 || status.starts_with("4.7.");
    let says = |words: &[&str]| is_policy && words.iter().any(|word| own_words.contains(word));
    if STATUS_OF_RATE.contains(&status) || says(&WORDS_OF_RATE) {
        Some(Throttling::Rate)
    } else {
        (code == 421 || says(&WORDS_OF_CONNECTIONS)).then_some(Throttling::Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::{Throttling::*, *};

    #[test]
    fn only_replies_about_the_client_throttle() {
        for (code, text, expected) in [
            (421, "4.7.28 Gmail has detected an unusual rate of mail", Some(Rate)),
            (451, "4.7.650 The mail server has been temporarily limited", Some(Rate)),
            (421, "4.7.0 [TSS04] deferred due to unexpected volume", Some(Rate)),
            (450, "4.7.1 Error: too much mail from 192.0.2.1", Some(Rate)),
            (421, "4.7.0 mx.example Error: too many connections", Some(Busy)),
            (421, "Service not available", Some(Busy)),
            (450, "4.7.1 Greylisted, try again later", None),
            (450, "4.7.1 <throttle@example.org>: Greylisted", None),
            (450, "4.2.1 This user receives mail too fast", None),
            (452, "4.5.3 Too many recipients", None),
            (550, "5.7.28 Rate limit exceeded", None),
        ] {
            assert_eq!(of(code, &[text.to_owned()]), expected, "{code} {text}");
        }
    }
}
