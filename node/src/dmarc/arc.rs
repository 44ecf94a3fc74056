//! ARC (RFC 8617): hosts that forward a message seal what they have found out about it. Mailing lists,
//! for example, change messages, so that DMARC fails later.

use mail_auth::{ArcOutput, AuthenticatedMessage, DkimResult};

use super::body::SIGNED_FIELDS_MAX;

/// Sealed messages rarely pass more than three hosts. Each seal costs a question to the DNS.
const SEALS_MAX: usize = 10;

/// Tells whether the policy trusts the seals of a domain.
pub(crate) type Trust = std::sync::Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Whether a message has seals that are worth checking.
pub(super) fn is_sealed(message: &AuthenticatedMessage<'_>) -> bool {
    (1..=SEALS_MAX).contains(&message.ams_headers.len())
        && message.ams_headers.iter().all(|field| field.header.h.len() <= SIGNED_FIELDS_MAX)
}

/// Result in the field `Authentication-Results`.
pub(super) fn word(output: &ArcOutput<'_>) -> &'static str {
    match output.result() {
        DkimResult::Pass => "pass",
        DkimResult::None => "none",
        DkimResult::TempError(_) => "temperror",
        _ => "fail",
    }
}

/// Returns a trusted host that has seen the author's domain confirm the message. All hosts after it must
/// be trusted, too, because they could have changed the message.
pub(super) fn witness(
    output: &ArcOutput<'_>,
    author: &str,
    trusts: &dyn Fn(&str) -> bool,
) -> Option<String> {
    if output.result() != &DkimResult::Pass {
        return None;
    }
    let sets = output.sets().iter().rev();
    let mut trusted = sets.take_while(|set| trusts(&set.seal.header.d));
    let witness = trusted.find(|set| confirms(set.results.value, author));
    witness.map(|set| set.seal.header.d.clone())
}

/// Whether the results of another host say that DMARC passed for this domain.
fn confirms(results: &[u8], author: &str) -> bool {
    let results = String::from_utf8_lossy(results).to_ascii_lowercase();
    results.split(';').any(|result| {
        let mut words = result.split_whitespace();
        let from =
            |word: &str| word.strip_prefix("header.from=") == Some(&*author.to_ascii_lowercase());
        words.next() == Some("dmarc=pass") && words.any(from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_others_are_understood() {
        for (results, confirmed) in [
            (
                "i=1; mx.google.com;\r\n dkim=pass; dmarc=pass (p=REJECT) header.from=Bank.example",
                true,
            ),
            ("i=1; x 1; dmarc=pass action=none header.from=bank.example;arc=none", true),
            ("i=1; x; dmarc=pass header.from=evil.example", false),
            ("i=1; x; dmarc=pass", false),
            ("i=1; x; dmarc=fail header.from=bank.example", false),
            ("i=1; dmarc=pass.example; dmarc=none header.from=bank.example", false),
        ] {
            assert_eq!(confirms(results.as_bytes(), "bank.example"), confirmed, "{results}");
        }
    }
}
