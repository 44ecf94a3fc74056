//! Writes messages into a Maildir. Their names follow from their ids, so a second run adds nothing.
#![allow(clippy::disallowed_methods, reason = "this is the module that owns the Maildir")]

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use ppsw_mail::message::HeaderBuilder;
use ppsw_spool::queue::{Damage, QueuedMessage};

pub(super) struct Maildir {
    dir: PathBuf,
    /// The names of the messages in `new` and `cur`, without their flags.
    existing_names: BTreeSet<String>,
}

/// The envelope, as header fields: the sender, and the recipients that are left to deliver.
pub(super) fn envelope_fields(message: &QueuedMessage) -> String {
    let mut head = HeaderBuilder::default();
    head.mailbox("Return-Path", "", &message.envelope.sender);
    for attempt in message.recipients.iter().filter(|attempt| attempt.is_open()) {
        head.field("X-Envelope-To", &attempt.recipient.address);
    }
    head.finish()
}

impl Maildir {
    /// Creates the folders that are missing, and reads the names in them.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let mut existing_names = BTreeSet::new();
        for folder in ["tmp", "new", "cur"] {
            let path = dir.join(folder);
            DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            for entry in fs::read_dir(&path)? {
                let name = entry?.file_name().to_string_lossy().into_owned();
                // A message that was seen has flags behind a colon.
                let name = name.split(':').next().unwrap_or_default().to_owned();
                if folder != "tmp" {
                    existing_names.insert(name);
                }
            }
        }
        Ok(Self { dir: dir.to_owned(), existing_names })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.existing_names.contains(name)
    }

    /// Writes a message durably. If a chunk is damaged, the partial file is removed, and the damage
    /// is returned as the inner error.
    pub(super) fn store(
        &self,
        name: &str,
        head: &str,
        chunks: impl Iterator<Item = Result<Bytes, Damage>>,
    ) -> io::Result<Result<(), Damage>> {
        let temporary = self.dir.join("tmp").join(name);
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(head.as_bytes())?;
        for chunk in chunks {
            match chunk {
                Ok(chunk) => file.write_all(&chunk)?,
                Err(damage) => {
                    fs::remove_file(&temporary)?;
                    return Ok(Err(damage));
                }
            }
        }
        file.sync_all()?;
        fs::rename(&temporary, self.dir.join("new").join(name))?;
        Ok(Ok(()))
    }

    /// Makes the names durable.
    pub(super) fn finish(&self) -> io::Result<()> {
        File::open(self.dir.join("new"))?.sync_all()
    }
}
