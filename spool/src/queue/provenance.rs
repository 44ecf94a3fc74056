//! The stored form of a message's provenance: who sent it, and what authentication and filters
//! have found.

use ppsw_base::{
    AuthResult, Authentication, FilterVerdict, JudgedRecipient, Provenance, SenderKind,
};
use ppsw_proto::queue as pb;
use prost::Message as _;

/// Encodes a provenance as in a log entry, for protocols that have their own envelope.
#[must_use]
pub fn encode_provenance(provenance: Provenance) -> Vec<u8> {
    write_provenance(provenance).encode_to_vec()
}

/// Decodes the result of [`encode_provenance`].
///
/// # Errors
/// The bytes are not such an encoding.
pub fn decode_provenance(bytes: &[u8]) -> Result<Provenance, prost::DecodeError> {
    pb::Provenance::decode(bytes).map(read_provenance)
}

/// Defines the conversions between an enum and the protobuf enum of the same name. A value from a
/// newer version reads as the first one, which grants nothing.
macro_rules! enum_conversions {
    ($write:ident, $read:ident, $name:ident: $($value:ident),+) => {
        fn $write(value: $name) -> i32 {
            match value {
                $($name::$value => pb::$name::$value.into(),)+
            }
        }

        fn $read(value: pb::$name) -> $name {
            match value {
                $(pb::$name::$value => $name::$value,)+
            }
        }
    };
}

enum_conversions!(write_kind, read_kind, SenderKind: Stranger, RelayHost, User, ListPost, Notice);
enum_conversions!(write_auth, read_auth, AuthResult: None, Pass, Fail, SoftFail, Neutral, TempError, PermError);
enum_conversions!(write_verdict, read_verdict, FilterVerdict: Unchecked, Clean, Spam, Malware);

pub(super) fn write_provenance(provenance: Provenance) -> pb::Provenance {
    let Provenance {
        kind,
        author,
        signs,
        authentication,
        filters,
        is_reinjected,
        is_verified_post,
        is_outside_post,
        bounce_needs_all_rules,
        is_guarded,
        judged,
        is_returned,
        needs_short_lines,
        is_on_behalf,
    } = provenance;
    let authentication = authentication.map(|checks| pb::Authentication {
        spf: write_auth(checks.spf),
        dkim: write_auth(checks.dkim),
        dmarc: write_auth(checks.dmarc),
        arc: write_auth(checks.arc),
        results: checks.results,
    });
    let filters = write_verdict(filters);
    pb::Provenance {
        kind: write_kind(kind),
        author,
        signs,
        authentication,
        filters,
        is_reinjected,
        is_verified_post,
        is_outside_post,
        bounce_needs_all_rules,
        is_guarded,
        judged: judged.into_iter().map(write_judged).collect(),
        is_returned,
        needs_short_lines,
        is_on_behalf,
    }
}

pub(super) fn read_provenance(stored: pb::Provenance) -> Provenance {
    let kind = read_kind(stored.kind());
    let filters = read_verdict(stored.filters());
    let authentication = stored.authentication.map(|checks| Authentication {
        spf: read_auth(checks.spf()),
        dkim: read_auth(checks.dkim()),
        dmarc: read_auth(checks.dmarc()),
        arc: read_auth(checks.arc()),
        results: checks.results,
    });
    Provenance {
        kind,
        author: stored.author,
        signs: stored.signs,
        authentication,
        filters,
        is_reinjected: stored.is_reinjected,
        is_verified_post: stored.is_verified_post,
        is_outside_post: stored.is_outside_post,
        bounce_needs_all_rules: stored.bounce_needs_all_rules,
        is_guarded: stored.is_guarded,
        judged: stored.judged.into_iter().map(read_judged).collect(),
        is_returned: stored.is_returned,
        needs_short_lines: stored.needs_short_lines,
        is_on_behalf: stored.is_on_behalf,
    }
}

fn write_judged(judged: JudgedRecipient) -> pb::JudgedRecipient {
    pb::JudgedRecipient {
        address: judged.address,
        written_local_bytes: judged.written_local_bytes,
        is_domain_written: judged.is_domain_written,
        has_unchecked_route: judged.has_unchecked_route,
        listed: judged.listed,
        chosen_domain: judged.chosen_domain,
        line: judged.line,
    }
}

fn read_judged(stored: pb::JudgedRecipient) -> JudgedRecipient {
    JudgedRecipient {
        address: stored.address,
        written_local_bytes: stored.written_local_bytes,
        is_domain_written: stored.is_domain_written,
        has_unchecked_route: stored.has_unchecked_route,
        listed: stored.listed,
        chosen_domain: stored.chosen_domain,
        line: stored.line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_of_the_relay_guard_are_stored() {
        let judged = vec![JudgedRecipient {
            address: "a@far.example".to_owned(),
            written_local_bytes: 1,
            is_domain_written: true,
            has_unchecked_route: true,
            listed: vec!["a".to_owned()],
            chosen_domain: "far.example".to_owned(),
            line: 7,
        }];
        let provenance = Provenance { is_guarded: true, judged, ..Provenance::default() };
        assert_eq!(decode_provenance(&encode_provenance(provenance.clone())), Ok(provenance));
    }

    #[test]
    fn stored_form_does_not_change() {
        let provenance = Provenance {
            kind: SenderKind::User,
            author: "a@b".to_owned(),
            signs: true,
            authentication: Some(Authentication {
                spf: AuthResult::SoftFail,
                dkim: AuthResult::Pass,
                dmarc: AuthResult::PermError,
                arc: AuthResult::Fail,
                results: "mx".to_owned(),
            }),
            filters: FilterVerdict::Spam,
            is_reinjected: false,
            is_verified_post: false,
            is_outside_post: false,
            bounce_needs_all_rules: false,
            is_guarded: false,
            is_returned: false,
            needs_short_lines: false,
            is_on_behalf: false,
            judged: Vec::new(),
        };
        let bytes = b"\x08\x02\x12\x03a@b\x18\x01\x22\x0c\x08\x03\x10\x01\x18\x06\x20\x02\x2a\x02mx\x28\x02";
        assert_eq!(decode_provenance(bytes).unwrap(), provenance);
        assert_eq!(encode_provenance(provenance), bytes);
    }

    #[test]
    fn unknown_kind_of_sender_is_not_trusted() {
        assert_eq!(decode_provenance(b"\x08\x63").unwrap().kind, SenderKind::Stranger);
    }
}
