//! Reads the output of `journalctl --output json`.

use std::borrow::Cow;

use serde::Deserialize;

/// The fields of an entry that correspond to a line of syslog.
#[derive(Deserialize)]
pub(super) struct Entry {
    #[serde(rename = "_HOSTNAME", default)]
    pub(super) host: String,
    #[serde(rename = "SYSLOG_IDENTIFIER", default)]
    pub(super) program: String,
    #[serde(rename = "_PID", default)]
    sending_process: String,
    #[serde(rename = "SYSLOG_PID")]
    process: Option<String>,
    #[serde(rename = "MESSAGE")]
    message: Message,
}

/// The journal gives the bytes of a text that is not printable UTF-8.
#[derive(Deserialize)]
#[serde(untagged)]
enum Message {
    Text(String),
    Bytes(Vec<u8>),
}

impl Entry {
    /// Returns `None` if the line is not a journal entry.
    pub(super) fn parse(line: &str) -> Option<Self> {
        // The events of ppswitch are JSON too. This check avoids parsing them twice.
        if !line.contains("\"MESSAGE\"") {
            return None;
        }
        serde_json::from_str(line).ok()
    }

    pub(super) fn process(&self) -> &str {
        self.process.as_ref().unwrap_or(&self.sending_process)
    }

    pub(super) fn text(&self) -> Cow<'_, str> {
        match &self.message {
            Message::Text(text) => text.into(),
            Message::Bytes(bytes) => String::from_utf8_lossy(bytes),
        }
    }
}
