//! The parts of the state that a backup saves, and the commands that record and restore one.

use std::sync::Arc;

use ppsw_base::levels::BACKUP_LEVEL;
use ppsw_interface::Locks;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;

use super::{Refusal, State, certificates, dkim, value_reply};

impl State {
    /// Returns the parts with secrets, which are still encrypted for this cluster.
    pub(crate) fn stored_secrets(&self) -> pb::StoredSecrets {
        pb::StoredSecrets {
            dkim_keys: self.dkim_keys.values().cloned().collect(),
            path_secrets: self.path_secrets.to_vec(),
            webhooks: self.webhooks.values().cloned().collect(),
            grants: self.grants_for_backup(),
            certificates: self.certificates.values().cloned().collect(),
            https_domains: self
                .https_domains
                .values()
                .map(|domain| pb::HttpsDomain::clone(domain))
                .collect(),
        }
    }

    pub(super) fn record_backup(&mut self, record: pb::RecordBackup) -> Result<(), Refusal> {
        self.require_level(BACKUP_LEVEL)?;
        self.backup_ms = record.at_ms;
        Ok(())
    }

    /// Replaces the secrets and locks by those of a backup, and activates its files if it has any.
    pub(super) fn restore(&mut self, restore: pb::Restore) -> Reply {
        if let Err(refusal) = self.require_level(BACKUP_LEVEL) {
            return refusal.into();
        }

        // `activate` switches to the backup's version, and `relist` to its list of changed tables.
        if let Some(activate) = restore.activate
            && let Some(relist) = restore.relist
        {
            if let Some(earlier_result) = self.versions.find_done(&activate.id) {
                // The command was repeated after a lost answer.
                return value_reply(&earlier_result);
            }
            if let Err(refusal) = self.check_relist(Some(&relist), &[]) {
                return refusal.into();
            }
            if let refused @ Reply::Refused(_) = self.activate(activate) {
                return refused;
            }
            Arc::make_mut(&mut self.versions).relist(&relist);
            Arc::make_mut(&mut self.journal).clear();
        }

        self.restore_secrets(restore.secrets.unwrap_or_default());
        self.locks = Locks::new(restore.locks);
        value_reply(&pb::Activated {
            generation: self.versions.generation,
            version: self.versions.active,
        })
    }

    fn restore_secrets(&mut self, mut secrets: pb::StoredSecrets) {
        self.dkim_keys = dkim::from_proto(secrets.dkim_keys);
        // If the backup has no path secrets, nothing in it needs one, so the current ones stay.
        if !secrets.path_secrets.is_empty() {
            self.path_secrets = Arc::new(secrets.path_secrets);
        }
        self.restore_grants(secrets.grants);
        self.webhooks = super::webhooks::from_proto(secrets.webhooks);

        // A fetch of aliases names the revision of the domain's settings that it began with. A new
        // revision ensures that the results of fetches that are running now are refused.
        let new_revision = self.revision + 1;
        self.https_domains.clear();
        for mut domain in secrets.https_domains {
            domain.setting = new_revision;
            self.https_domains.insert(domain.domain.clone(), Arc::new(domain));
        }

        for certificate in &mut secrets.certificates {
            certificate.serial = new_revision;
        }
        self.certificates = certificates::from_proto(secrets.certificates);
    }
}
