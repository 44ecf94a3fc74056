//! The stages in which rules run.

/// The point of a session at which rules run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    Connect,
    Helo,
    Starttls,
    Auth,
    Mail,
    Rcpt,
    Predata,
    Data,
    Quit,
    NotQuit,
}

/// Stages by name.
pub(crate) const STAGES: [(&str, Stage); 10] = [
    ("connect", Stage::Connect),
    ("helo", Stage::Helo),
    ("starttls", Stage::Starttls),
    ("auth", Stage::Auth),
    ("mail", Stage::Mail),
    ("rcpt", Stage::Rcpt),
    ("predata", Stage::Predata),
    ("data", Stage::Data),
    ("quit", Stage::Quit),
    ("notquit", Stage::NotQuit),
];

impl Stage {
    /// The name of the stage in the policy.
    pub fn name(self) -> &'static str {
        STAGES.iter().find(|(_, stage)| *stage == self).map_or("", |(name, _)| name)
    }
}
