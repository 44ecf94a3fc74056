//! The parts of the state that a backup saves, and the commands that record and restore one.

use std::sync::Arc;

use ppsw_base::levels::BACKUP_LEVEL;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;
use prost::Message;

use super::{Locks, State, certificates, dkim};

impl State {
    /// Returns the parts with secrets, which are still encrypted for this cluster.
    pub(crate) fn stored_secrets(&self) -> pb::StoredSecrets {
        pb::StoredSecrets {
            dkim_keys: self.dkim_keys.values().cloned().collect(),
            path_secrets: self.path_secrets.to_vec(),
            grants: self.replaced_grants(),
            certificates: self.certificates.values().cloned().collect(),
            https_domains: self
                .https_domains
                .values()
                .map(|it| pb::HttpsDomain::clone(it))
                .collect(),
        }
    }

    pub(super) fn record_backup(&mut self, record: pb::RecordBackup) -> Result<(), String> {
        self.require_level(BACKUP_LEVEL)?;
        self.backup_ms = record.at_ms;
        Ok(())
    }

    pub(super) fn restore(&mut self, restore: pb::Restore) -> Reply {
        if let Err(why) = self.require_level(BACKUP_LEVEL) {
            return Reply::Refused(why);
        }
        if let (Some(activate), Some(relist)) = (restore.activate, restore.relist) {
            if let Some(done) = self.versions.find_done(&activate.id) {
                return Reply::Value(done.encode_to_vec().into());
            }
            if let Err(why) = self.check_relist(Some(&relist), &[]) {
                return Reply::Refused(why);
            }
            if let refused @ Reply::Refused(_) = self.activate(activate) {
                return refused;
            }
            Arc::make_mut(&mut self.versions).relist(&relist);
            Arc::make_mut(&mut self.journal).clear();
        }
        let secrets = restore.secrets.unwrap_or_default();
        self.dkim_keys = dkim::from_proto(secrets.dkim_keys);
        // Without a secret, the backup has nothing that depends on one.
        if !secrets.path_secrets.is_empty() {
            self.path_secrets = Arc::new(secrets.path_secrets);
        }
        self.restore_grants(secrets.grants);
        // Fetches that are running now must not count for the restored settings.
        let setting = self.revision + 1;
        let domain =
            |it: pb::HttpsDomain| (it.domain.clone(), Arc::new(pb::HttpsDomain { setting, ..it }));
        self.https_domains = secrets.https_domains.into_iter().map(domain).collect();
        let certificate =
            |it: pb::ServerCertificate| pb::ServerCertificate { serial: setting, ..it };
        self.certificates =
            certificates::from_proto(secrets.certificates.into_iter().map(certificate).collect());
        self.locks = Locks::new(restore.locks);
        let (generation, version) = (self.versions.generation, self.versions.active);
        Reply::Value(pb::Activated { generation, version }.encode_to_vec().into())
    }
}
