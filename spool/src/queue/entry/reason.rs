//! Writes and reads the reason why an address was not delivered.

use ppsw_base::{Reason, Status};
use ppsw_proto::queue as pb;

/// Returns the stored form of a reason.
#[must_use]
pub fn write_reason(reason: Reason) -> pb::Reason {
    let status = reason.status().map_or(0, Status::to_number);
    let written = pb::Reason { status, ..pb::Reason::default() };
    match reason {
        Reason::Other | Reason::Local { .. } => written,
        Reason::Reply { code, .. } => pb::Reason { code: code.into(), ..written },
        Reason::Suspended { rule } => pb::Reason { suspended_by: Some(rule), ..written },
        Reason::Locked => pb::Reason { locked: true, ..written },
    }
}

/// Reads a reason. If there is none, an older version has written the text.
#[must_use]
pub fn read_reason(reason: Option<pb::Reason>, text: &str) -> Reason {
    let Some(reason) = reason else { return Reason::of_old_text(text) };
    if let Some(rule) = reason.suspended_by {
        return Reason::Suspended { rule };
    }
    if reason.locked {
        return Reason::Locked;
    }
    match (u16::try_from(reason.code), Status::from_number(reason.status)) {
        (Ok(code @ 1..), Some(status)) => Reason::Reply { code, status },
        (_, Some(status)) => Reason::Local { status },
        (_, None) => Reason::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_reason_does_not_depend_on_the_text() {
        let misleading = "suspended by rule 9: 550 no";
        for reason in [
            Reason::Other,
            Reason::Reply { code: 451, status: Status::NETWORK },
            Reason::Local { status: Status::LOOP },
            Reason::Suspended { rule: 0 },
            Reason::Locked,
        ] {
            assert_eq!(read_reason(Some(write_reason(reason)), misleading), reason);
        }
        assert_eq!(read_reason(None, misleading), Reason::Suspended { rule: 9 });
    }
}
