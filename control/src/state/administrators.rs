//! Finds out whether the cluster has an administrator, and for how long.

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;

use super::State;
use crate::expiry;

const NO_ADMIN: &str = "the cluster knows no valid admin credential: as root on a node, make one \
                        with `ppswd credentials`";

impl State {
    pub(super) fn valid_admins(&self, now_ms: u64) -> Vec<pb::Credential> {
        let mut admins = self.list_credentials(now_ms);
        admins.retain(|credential| credential.role == "admin" && credential.state == "valid");
        admins
    }

    /// Describes the admin credential that expires last, even if it has expired, or the problem
    /// that there is none. Unlike other credentials, it matters however short-lived it is.
    pub(crate) fn last_admin(&self) -> pb::CertificateInfo {
        let info = pb::CertificateInfo { kind: "credential".to_owned(), ..Default::default() };
        // An unknown expiry is that of the credential from `ppswd init`, which lasts ten years.
        let admins = self.valid_admins(0).into_iter();
        match admins.max_by_key(|admin| (admin.expires_ms == 0, admin.expires_ms)) {
            Some(last) => {
                pb::CertificateInfo { name: last.name, expires_ms: last.expires_ms, ..info }
            }
            None => pb::CertificateInfo { problem: NO_ADMIN.to_owned(), ..info },
        }
    }

    /// Says so if the cluster has no administrator, or will soon have none.
    pub(crate) fn admin_warning(&self, now: UnixMs) -> Option<String> {
        if self.valid_admins(now.0).is_empty() {
            return Some(NO_ADMIN.to_owned());
        }
        let expiry = expiry::warning(&self.last_admin(), now)?;
        Some(format!(
            "{expiry}, and no admin credential lasts longer: create one with `ppswctl credentials \
             create NAME --role admin`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::cluster;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    fn add_admin(state: &mut State, name: &str, days: u64) {
        let credential = Some(pb::Credential {
            name: name.to_owned(),
            role: "admin".to_owned(),
            created_ms: 1,
            expires_ms: days * DAY_MS,
            ..pb::Credential::default()
        });
        state.add_credential(pb::AddCredential { credential, at_ms: 1 }).unwrap();
    }

    fn revoke(state: &mut State, name: &str) {
        let name = name.to_owned();
        let revoke = pb::RevokeCredential { name, by: String::new(), at_ms: 2, force: true };
        state.revoke_credential(&revoke).unwrap();
    }

    #[test]
    fn only_the_end_of_the_last_administrator_causes_a_warning() {
        let mut state = cluster(1);
        add_admin(&mut state, "brief", 2);
        assert_eq!(state.admin_warning(UnixMs(0)), None, "the one from init remains");
        add_admin(&mut state, "anna", 365);
        revoke(&mut state, "admin");
        assert_eq!(state.admin_warning(UnixMs(0)), None);

        revoke(&mut state, "anna");
        let warning = state.admin_warning(UnixMs(0)).unwrap();
        assert!(warning.starts_with("the credential brief expires in 2 days"), "{warning}");
        assert_eq!(state.admin_warning(UnixMs(3 * DAY_MS)).unwrap(), NO_ADMIN);
        assert_eq!(state.last_admin().expires_ms, 2 * DAY_MS);

        revoke(&mut state, "brief");
        assert_eq!(state.last_admin().problem, NO_ADMIN);
    }
}
