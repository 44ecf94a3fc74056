//! The scenarios, which are the product of a few dimensions.

use ppsw_tests::client::scripted::Script;

const FAILURES: [Failure; 5] = [
    Failure::NoConnection,
    Failure::Defers(Stage::Recipient),
    Failure::Defers(Stage::Content),
    Failure::Refuses(Stage::Recipient),
    Failure::Refuses(Stage::Content),
];

#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) senders: usize,
    pub(crate) mailboxes: usize,
}

/// The ways on which mail leaves the node.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Path {
    Store,
    ForeignDomains,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Failure {
    NoConnection,
    Defers(Stage),
    Refuses(Stage),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stage {
    Recipient,
    Content,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Repair {
    HostRecovers,
    /// A push sends the mail to another host, and the old one stays broken.
    Push,
}

/// All mail on one path fails.
#[derive(Clone, Copy)]
pub(super) struct Outage {
    pub(super) path: Path,
    pub(super) failure: Failure,
    pub(super) repair: Repair,
}

pub(super) struct Scenario {
    pub(super) size: Size,
    /// The control has no outage.
    pub(super) outage: Option<Outage>,
}

impl Scenario {
    /// Returns the control, and each outage of a path.
    pub(super) fn all(size: Size, path: Path) -> Vec<Self> {
        let mut all = vec![Self { size, outage: None }];
        for failure in FAILURES {
            for repair in [Repair::HostRecovers, Repair::Push] {
                all.push(Self { size, outage: Some(Outage { path, failure, repair }) });
            }
        }
        all
    }

    /// Whether it lasts long enough for the slow alerts. An outage takes the same course until its
    /// repair, so one kind of repair is enough for that.
    pub(super) fn is_long(&self) -> bool {
        self.outage.is_none_or(|outage| outage.repair == Repair::HostRecovers)
    }

    /// Returns a line for each dimension, by which `intended.toml` selects scenarios.
    pub(super) fn description(&self) -> String {
        let Size { senders, mailboxes } = self.size;
        let site = format!("senders: {senders}\nmailboxes: {mailboxes}");
        let Some(Outage { path, failure, repair }) = self.outage else {
            return format!("{site}\nno outage");
        };
        let path = path.name();
        let failure = match failure {
            Failure::NoConnection => "no connection",
            Failure::Defers(Stage::Recipient) => "deferral at RCPT",
            Failure::Defers(Stage::Content) => "deferral after the content",
            Failure::Refuses(Stage::Recipient) => "refusal at RCPT",
            Failure::Refuses(Stage::Content) => "refusal after the content",
        };
        let repair = match repair {
            Repair::HostRecovers => "the host recovers",
            Repair::Push => "a push moves the mail to another host",
        };
        format!("{site}\noutage: {path}\nfailure: {failure}\nrepair: {repair}")
    }
}

impl Path {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::ForeignDomains => "foreign-domains",
        }
    }

    /// Returns the replies of a healthy host.
    pub(super) fn script(self) -> Script {
        Script { lmtp: self == Self::Store, ..Script::default() }
    }
}

impl Outage {
    /// Returns the replies of the broken host, or `None` if it does not listen. A store has trouble of
    /// its own, whereas many foreign domains fail together only if they block us.
    pub(super) fn script(self) -> Option<Script> {
        let is_store = self.path == Path::Store;
        let (stage, reply) = match self.failure {
            Failure::NoConnection => return None,
            Failure::Defers(stage) if is_store => (stage, "451 4.3.0 Internal error"),
            Failure::Defers(stage) => (stage, "450 4.7.1 Client host blocked"),
            Failure::Refuses(stage) if is_store => (stage, "554 5.3.0 Internal error"),
            Failure::Refuses(stage) => (stage, "554 5.7.1 Client host blocked"),
        };
        let replies = vec![("", reply)];
        Some(match stage {
            Stage::Recipient => Script {
                rcpt: replies,
                data: "503 5.5.1 No valid recipients",
                ..self.path.script()
            },
            Stage::Content => Script { dot: replies, ..self.path.script() },
        })
    }
}
