//! Publishes the TXT records for `dns-01` (RFC 8555 §8.4) by running `acme_dns_command`.

use std::time::Duration;

use ppsw_sys::command;
use tokio::time::timeout;

use super::AcmeError;

/// Time to remove all records of an order.
const CLEANUP_TIME_MAX: Duration = Duration::from_secs(120);

/// Tracks the records that one attempt has published, so that they can be removed afterwards.
pub(super) struct DnsRecords<'a> {
    command: Option<&'a [String]>,
    published: Vec<Record>,
}

#[derive(Clone)]
struct Record {
    name: String,
    value: String,
}

impl<'a> DnsRecords<'a> {
    pub(super) const fn new(command: Option<&'a [String]>) -> Self {
        Self { command, published: Vec::new() }
    }

    /// Publishes the challenge record of `host`, unless this attempt has done so already.
    pub(super) async fn publish(&mut self, host: &str, value: String) -> Result<(), AcmeError> {
        let record = Record { name: format!("_acme-challenge.{host}."), value };
        if self.published.iter().any(|published| published.name == record.name) {
            return Ok(());
        }
        // A command that fails or is stopped may have added the record nevertheless.
        self.published.push(record.clone());
        self.run_command("present", &record).await
    }

    /// Removes the records. Failures are only logged, because a leftover record does no harm.
    pub(super) async fn clean_up(self) {
        let remove_all = async {
            for record in &self.published {
                if let Err(error) = self.run_command("cleanup", record).await {
                    tracing::warn!(name = record.name, "cannot remove a TXT record: {error}");
                }
            }
        };
        if timeout(CLEANUP_TIME_MAX, remove_all).await.is_err() {
            tracing::warn!("acme_dns_command has not removed its TXT records in time");
        }
    }

    async fn run_command(&self, action: &str, record: &Record) -> Result<(), AcmeError> {
        let mut words = self.command.ok_or(AcmeError::NoDnsCommand)?.to_vec();
        words.extend([action.to_owned(), record.name.clone(), record.value.clone()]);
        command::output(&words).await.map_err(AcmeError::DnsCommand)?;
        Ok(())
    }
}
