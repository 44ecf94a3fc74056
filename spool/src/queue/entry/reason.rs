//! Writes and reads the reason why an address was not delivered.
//!
//! A stored reason may include an [`Obstacle`]: the next hop at which the address waits, and
//! whether the message, the mailbox or the hop is to blame.

use ppsw_base::{Blame, HopKind, NextHop, Obstacle, Reason, Status, UnixMs};
use ppsw_proto::queue::{self as pb, obstacle};

/// Returns the stored form of a reason.
#[must_use]
pub fn write_reason(reason: Reason) -> pb::Reason {
    let status = reason.status().map_or(0, Status::to_number);
    let status_only = pb::Reason { status, ..pb::Reason::default() };
    match reason {
        Reason::Other | Reason::Local { .. } => status_only,
        Reason::Reply { code, .. } => pb::Reason { code: code.into(), ..status_only },
        Reason::Suspended { rule } => pb::Reason { suspended_by: Some(rule), ..status_only },
        Reason::Locked => pb::Reason { locked: true, ..status_only },
        Reason::Unreached { .. } => pb::Reason { unreached: true, ..status_only },
        Reason::Unanswered => pb::Reason { unanswered: true, ..status_only },
        Reason::Grace { until } => pb::Reason { grace_until_ms: until.0, ..status_only },
    }
}

/// Returns the stored form of a reason together with its obstacle, if there is one.
#[must_use]
pub fn write_reason_at(reason: Reason, obstacle: Option<&Obstacle>) -> pb::Reason {
    pb::Reason { obstacle: obstacle.map(write_obstacle), ..write_reason(reason) }
}

fn write_obstacle(obstacle: &Obstacle) -> pb::Obstacle {
    let kind = match obstacle.hop.kind {
        HopKind::Named => obstacle::Kind::Named,
        HopKind::OwnDomain => obstacle::Kind::OwnDomain,
        HopKind::ForeignDomain => obstacle::Kind::ForeignDomain,
    };
    let blame = match obstacle.blame {
        Blame::Message => obstacle::Blame::Message,
        Blame::Mailbox => obstacle::Blame::Mailbox,
        Blame::Hop => obstacle::Blame::Hop,
    };
    pb::Obstacle {
        hop: obstacle.hop.name.clone(),
        kind: kind.into(),
        blame: blame.into(),
        status: obstacle.status.to_number(),
        mailbox: obstacle.mailbox,
        at_ms: obstacle.at.0,
    }
}

/// Removes the obstacle from a stored reason and decodes it. Returns `None` if there is none, or if
/// its status is invalid.
pub fn take_obstacle(reason: &mut Option<pb::Reason>) -> Option<Box<Obstacle>> {
    let stored = reason.as_mut()?.obstacle.take()?;
    let kind = match stored.kind() {
        obstacle::Kind::Named => HopKind::Named,
        obstacle::Kind::OwnDomain => HopKind::OwnDomain,
        obstacle::Kind::ForeignDomain => HopKind::ForeignDomain,
    };
    let blame = match stored.blame() {
        obstacle::Blame::Message => Blame::Message,
        obstacle::Blame::Mailbox => Blame::Mailbox,
        obstacle::Blame::Hop => Blame::Hop,
    };
    Some(Box::new(Obstacle {
        hop: NextHop { kind, name: stored.hop },
        blame,
        status: Status::from_number(stored.status)?,
        mailbox: stored.mailbox,
        at: UnixMs(stored.at_ms),
    }))
}

/// Reads a reason. Older versions stored none, so it is then derived from the error's `text`.
#[must_use]
pub fn read_reason(reason: Option<pb::Reason>, text: &str) -> Reason {
    let Some(reason) = reason else { return Reason::of_old_text(text) };
    if let Some(rule) = reason.suspended_by {
        return Reason::Suspended { rule };
    }
    if reason.locked {
        return Reason::Locked;
    }
    if reason.unanswered {
        return Reason::Unanswered;
    }
    if reason.grace_until_ms > 0 {
        return Reason::Grace { until: UnixMs(reason.grace_until_ms) };
    }

    let Some(status) = Status::from_number(reason.status) else { return Reason::Other };
    // The code is 0 unless the reason is the reply of a server.
    match u16::try_from(reason.code) {
        Ok(code @ 1..) => Reason::Reply { code, status },
        _ if reason.unreached => Reason::Unreached { status },
        _ => Reason::Local { status },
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
            Reason::Grace { until: UnixMs(7) },
            Reason::Unanswered,
            Reason::Unreached { status: Status::NO_ANSWER },
        ] {
            assert_eq!(read_reason(Some(write_reason(reason)), misleading), reason);
        }
        assert_eq!(read_reason(None, misleading), Reason::Suspended { rule: 9 });
    }
}
