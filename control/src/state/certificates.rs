//! TLS certificates that all nodes present to mail clients, and when those from ACME are renewed.
//!
//! Each entry has an `active` certificate, which is in use, and may have a `next` one, which waits
//! until it can be used, for example until its TLSA records are published.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::levels::CERTIFICATE_LEVEL;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;
use prost::Message as _;

use super::{Refusal, State, check_text, value_reply};

/// All certificates must fit into the one entry that restores a backup.
const CERTIFICATES_MAX: usize = 32;

/// The largest size of a certificate together with its successor, keys and settings.
const CERTIFICATE_BYTES_MAX: usize = 64 << 10;

/// The certificates by their first name.
pub type ServerCertificates = BTreeMap<String, pb::ServerCertificate>;

pub(super) fn from_proto(all: Vec<pb::ServerCertificate>) -> Arc<ServerCertificates> {
    Arc::new(all.into_iter().map(|it| (it.name.clone(), it)).collect())
}

/// Returns the names that a certificate has or will have. They may be repeated.
pub fn names(certificate: &pb::ServerCertificate) -> impl Iterator<Item = &String> {
    let issued = certificate.active.iter().chain(&certificate.next).flat_map(|it| &it.names);
    let settings = certificate.acme.iter().flat_map(|acme| &acme.settings);
    settings.flat_map(|settings| &settings.names).chain(issued)
}

/// Returns when to order the next certificate from the ACME server, or `None` if the cluster does
/// not renew this certificate.
#[must_use]
pub fn order_ms(certificate: &pb::ServerCertificate) -> Option<u64> {
    let acme = certificate.acme.as_ref()?;
    // The active certificate counts only if it was issued for the present ACME settings. Without
    // any certificate, an order is due at once.
    let active = certificate.active.as_ref().filter(|_| acme.issued);
    let newest = certificate.next.as_ref().or(active);
    let mut due = newest.map_or(0, |newest| renewal_ms(acme, newest));
    if let Some(active) = awaiting_key_rollover(certificate) {
        due = due.min(renewal_ms(acme, active));
    }
    Some(due.max(acme.retry_ms))
}

/// Returns the active certificate if it is due for a renewal with its own key, because the new key
/// cannot be used yet.
#[must_use]
pub fn due_with_old_key(
    certificate: &pb::ServerCertificate,
    now_ms: u64,
) -> Option<&pb::IssuedCertificate> {
    let acme = certificate.acme.as_ref()?;
    awaiting_key_rollover(certificate).filter(|active| renewal_ms(acme, active) <= now_ms)
}

/// Returns the active certificate if its successor has another key, and still waits for TLSA
/// records, so that no time for the switch has been set.
fn awaiting_key_rollover(certificate: &pb::ServerCertificate) -> Option<&pb::IssuedCertificate> {
    let active = certificate.active.as_ref()?;
    let next = certificate.next.as_ref()?;
    let is_blocked = !certificate.waits_for.is_empty() && certificate.use_from_ms == 0;
    if is_blocked && active.key_sha256 != next.key_sha256 { Some(active) } else { None }
}

/// Returns when a certificate is due for renewal: at the configured time before it expires, or else
/// with a third of its lifetime left. The CA may suggest an earlier time.
fn renewal_ms(acme: &pb::AcmeRenewal, issued: &pb::IssuedCertificate) -> u64 {
    let lifetime = issued.expires_ms.saturating_sub(issued.valid_from_ms);
    let configured_margin = acme.settings.as_ref().map_or(0, |settings| settings.renew_before_ms);
    // A margin as long as the lifetime is ignored, because each certificate would be due as soon as
    // it is issued. That can happen when a CA shortens its lifetimes.
    let margin =
        if (1..lifetime).contains(&configured_margin) { configured_margin } else { lifetime / 3 };
    let scheduled_ms = issued.expires_ms - margin;
    match issued.suggested_renewal_ms {
        0 => scheduled_ms,
        suggested => scheduled_ms.min(suggested),
    }
}

/// Says what the next certificate waits for, and how to end the wait if `--force` can.
#[must_use]
pub fn waiting(certificate: &pb::ServerCertificate, now_ms: u64) -> String {
    let is_next_valid = certificate
        .next
        .as_ref()
        .is_some_and(|next| (next.valid_from_ms..next.expires_ms).contains(&now_ms));
    let can_force = certificate.acme.is_none() && is_next_valid;
    let hint = if can_force { " (`ppswctl certificates set --force` does not wait)" } else { "" };
    format!("waits for {}{hint}", certificate.waits_for)
}

/// Whether at most a tenth of a certificate's lifetime is left.
fn is_overdue(issued: &pb::IssuedCertificate, now_ms: u64) -> bool {
    let lifetime = issued.expires_ms.saturating_sub(issued.valid_from_ms);
    now_ms >= issued.expires_ms - lifetime / 10
}

/// Describes a certificate for `ppswctl status`. One that the cluster renews needs attention only
/// if it has a problem.
fn describe_certificate(certificate: &pb::ServerCertificate, now_ms: u64) -> pb::CertificateInfo {
    let pb::ServerCertificate { name, active, waits_for, acme, .. } = certificate;
    let error = acme.as_ref().map_or("", |acme| acme.error.as_str());
    let problem = if !error.is_empty() {
        format!("the order of a certificate for {name} has failed: {error}")
    } else if !waits_for.is_empty() {
        format!("the new certificate of {name} {}", waiting(certificate, now_ms))
    } else if acme.is_some() && active.as_ref().is_some_and(|active| is_overdue(active, now_ms)) {
        format!("the certificate of {name} has not been renewed in time")
    } else {
        String::new()
    };
    pb::CertificateInfo {
        kind: if acme.is_some() { "acme" } else { "smtp" }.to_owned(),
        name: name.clone(),
        expires_ms: active.as_ref().map_or(0, |active| active.expires_ms),
        problem,
    }
}

impl State {
    pub(crate) fn describe_certificates(&self, now_ms: u64) -> Vec<pb::CertificateInfo> {
        self.certificates
            .values()
            .map(|certificate| describe_certificate(certificate, now_ms))
            .collect()
    }

    /// Stores or removes a certificate, unless it has changed since the sender read it.
    pub(super) fn put_certificate(&mut self, put: pb::PutCertificate) -> Reply {
        let pb::PutCertificate { name, replaces, certificate } = put;
        if let Err(refusal) = self.require_level(CERTIFICATE_LEVEL) {
            return refusal.into();
        }

        // This is a compare-and-swap on `serial`, which is the revision at which the certificate
        // was last stored, or 0 if there is none.
        let stored = self.certificates.get(&name);
        let serial = stored.map_or(0, |stored| stored.serial);
        let new =
            certificate.map(|new| pb::ServerCertificate { name: name.clone(), serial, ..new });
        if new.as_ref() == stored {
            // The command was repeated after a lost answer.
            return Reply::Done;
        }
        if replaces != serial {
            return value_reply(&pb::PutCertificateResult { outdated: true });
        }

        let Some(new) = new else {
            Arc::make_mut(&mut self.certificates).remove(&name);
            return Reply::Done;
        };
        if let Err(refusal) = self.check_certificate(&new) {
            return refusal.into();
        }
        let new = pb::ServerCertificate { serial: self.revision + 1, ..new };
        Arc::make_mut(&mut self.certificates).insert(name, new);
        Reply::Done
    }

    /// Checks the limits on size and number, and that no other certificate has one of the names.
    fn check_certificate(&self, new: &pb::ServerCertificate) -> Result<(), Refusal> {
        check_text("a name", &new.name)?;
        let bytes = new.encoded_len();
        if bytes > CERTIFICATE_BYTES_MAX {
            return Err(Refusal::CertificateTooLarge {
                name: new.name.clone(),
                bytes,
                max: CERTIFICATE_BYTES_MAX,
            });
        }
        let others = Vec::from_iter(self.certificates.values().filter(|it| it.name != new.name));
        if others.len() >= CERTIFICATES_MAX {
            return Err(Refusal::TooManyCertificates { max: CERTIFICATES_MAX });
        }
        for other in others {
            if let Some(taken) = names(new).find(|name| names(other).any(|it| it == *name)) {
                return Err(Refusal::CertificateNameTaken {
                    name: taken.clone(),
                    owner: other.name.clone(),
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::encode_command;

    fn issued(names: &[&str]) -> pb::ServerCertificate {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let active = pb::IssuedCertificate {
            names,
            valid_from_ms: 100,
            expires_ms: 190,
            ..Default::default()
        };
        pb::ServerCertificate { active: Some(active), ..Default::default() }
    }

    fn put(state: &mut State, name: &str, replaces: u64, names: &[&str]) -> Reply {
        let certificate = (!names.is_empty()).then(|| issued(names));
        let put = pb::PutCertificate { name: name.to_owned(), replaces, certificate };
        state.apply(&encode_command(pb::command::Change::PutCertificate(put)))
    }

    #[test]
    fn changes_need_the_present_serial_and_free_names() {
        let mut state = State::default();
        assert!(matches!(put(&mut state, "a", 0, &["a"]), Reply::Refused(_)), "older nodes");
        state.settings.feature_level = CERTIFICATE_LEVEL;
        for _ in 0..2 {
            assert_eq!(put(&mut state, "a", 0, &["a", "b"]), Reply::Done);
        }
        assert!(matches!(put(&mut state, "a", 0, &["a"]), Reply::Value(_)));
        assert!(matches!(put(&mut state, "b", 0, &["b"]), Reply::Refused(_)));
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
        let serial = state.certificates["a"].serial;
        assert_eq!(put(&mut state, "a", serial, &[]), Reply::Done);
        assert_eq!(put(&mut state, "b", 0, &["b"]), Reply::Done);
    }

    #[test]
    fn active_key_is_renewed_while_a_new_one_waits_for_its_record() {
        let next = pb::IssuedCertificate {
            valid_from_ms: 150,
            expires_ms: 240,
            key_sha256: vec![1_u8].into(),
            ..Default::default()
        };
        let mut certificate = pb::ServerCertificate {
            acme: Some(pb::AcmeRenewal { issued: true, ..Default::default() }),
            next: Some(next),
            waits_for: "the record".to_owned(),
            ..issued(&["a"])
        };
        assert_eq!(order_ms(&certificate), Some(160));
        assert_eq!(due_with_old_key(&certificate, 159), None);
        assert_eq!(due_with_old_key(&certificate, 160), certificate.active.as_ref());
        // The record is there, and only caches remain.
        certificate.use_from_ms = 170;
        assert_eq!(order_ms(&certificate), Some(210));
        // The new key is not ordered again before the renewal with the old one is in use.
        certificate.acme = Some(pb::AcmeRenewal::default());
        assert_eq!(order_ms(&certificate), Some(210));
        certificate.active = certificate.next.take();
        assert_eq!(order_ms(&certificate), Some(0));
    }

    #[test]
    fn ca_can_bring_a_renewal_forward_but_not_postpone_it() {
        let mut certificate = issued(&["a"]);
        certificate.acme = Some(pb::AcmeRenewal { issued: true, ..Default::default() });
        for (suggested, expected) in [(120, 120), (500, 160)] {
            certificate.active.as_mut().unwrap().suggested_renewal_ms = suggested;
            assert_eq!(order_ms(&certificate), Some(expected));
        }
    }

    #[test]
    fn renewal_is_due_in_time_and_reported_when_it_is_late() {
        let with = |is_issued, renew_before_ms, retry_ms| {
            let settings = Some(pb::AcmeSettings { renew_before_ms, ..Default::default() });
            let acme =
                pb::AcmeRenewal { settings, issued: is_issued, retry_ms, ..Default::default() };
            pb::ServerCertificate { acme: Some(acme), ..issued(&["a"]) }
        };
        assert_eq!(order_ms(&issued(&["a"])), None);
        assert_eq!(order_ms(&with(false, 0, 0)), Some(0));
        assert_eq!(order_ms(&with(true, 0, 0)), Some(160));
        assert_eq!(order_ms(&with(true, 50, 0)), Some(140));
        assert_eq!(order_ms(&with(true, 90, 0)), Some(160));
        assert_eq!(order_ms(&with(true, 0, 170)), Some(170));
        assert_eq!(describe_certificate(&with(true, 0, 0), 170).problem, "");
        assert!(describe_certificate(&with(true, 0, 0), 185).problem.contains("not been renewed"));
    }
}
