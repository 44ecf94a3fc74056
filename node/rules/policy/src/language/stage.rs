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
    /// Whether the rules of the stage can refuse anything. A session ends whatever they say.
    pub(crate) const fn can_refuse(self) -> bool {
        !matches!(self, Self::Quit | Self::NotQuit)
    }

    /// The name of the stage in the policy.
    pub fn name(self) -> &'static str {
        STAGES.iter().find(|(_, stage)| *stage == self).map_or("", |(name, _)| name)
    }
}
