//! The reasons for which the control group refuses a command.

use std::{ops::RangeInclusive, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::group::Reply;

use super::BalancerError;
use crate::limits;

/// Why a command cannot be applied to the state. The text is shown to the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    // Any command.
    /// The command is incomplete or of an unknown kind, which points to a mix of versions.
    #[error("{0}")]
    Malformed(&'static str),
    #[error(
        "expected a newer ppswd on every node: update the nodes whose `version` is older in \
         `ppswctl --json status`, start or remove those that are down, and try again in a few \
         seconds"
    )]
    FeatureLevelTooLow,
    #[error(
        "this node has not heard from a majority of the cluster yet: start the nodes that are down, \
         and try again"
    )]
    FeatureLevelUnknown,
    #[error("expected {field} of at most {max} bytes without control characters")]
    InvalidText { field: &'static str, max: usize },
    #[error("expected {field} of at most {max} bytes")]
    TooLong { field: &'static str, max: usize },

    // Members and partitions.
    #[error("the cluster {0} exists already")]
    ClusterExists(String),
    #[error("there is no node {0}: `ppswctl node list` shows all")]
    UnknownNode(NodeId),
    #[error(
        "the ppswd of this machine is too old for the cluster, which has feature level {0}: \
         install the version that the other nodes run"
    )]
    ProgramTooOld(u32),
    #[error(
        "node {node} already has the name {name}: choose another `name` in ppswd.toml, or remove \
         that node with `ppswctl node remove {node}`"
    )]
    NameTaken { name: String, node: NodeId },
    #[error("all {} node numbers have been used", limits::NODE_ID_MAX)]
    NodeNumbersExhausted,
    #[error("node {0} is the last one: stop it, if you want to shut the cluster down")]
    LastNode(NodeId),
    #[error("node {0} is being removed, which cannot be undone")]
    BeingRemoved(NodeId),
    #[error(
        "node {0} is already drained, and only one node at a time is safe: \
         `ppswctl undrain {0}` first, or use --force"
    )]
    AnotherNodeDrained(NodeId),
    #[error("partition {0} needs a replica on its home node {0}")]
    NoHomeReplica(NodeId),
    #[error("partition {0} has been retired")]
    PartitionRetired(PartitionId),
    #[error("partition {0} has a home node and cannot be retired")]
    PartitionHasHome(PartitionId),
    #[error("partition {partition} is still placed on node {node}")]
    StillPlaced { partition: PartitionId, node: NodeId },
    #[error("expected {allowed:?} voters, not {given}: fewer would not survive the loss of a disk")]
    InvalidVoterCount { allowed: [u32; 2], given: u32 },
    #[error("expected a time of {allowed:?}, not {given:?}")]
    TimeOutOfRange { allowed: RangeInclusive<Duration>, given: Duration },

    #[error(transparent)]
    Balancer(#[from] BalancerError),

    // Join tokens.
    #[error("the token is unknown, revoked or expired: get a new one with `ppswctl token create`")]
    InvalidToken,
    #[error("{max} tokens are valid at this time and no more are allowed: revoke some")]
    TooManyTokens { max: usize },
    #[error("this token cannot be used; make another")]
    UnusableToken,
    #[error("there is no token {0}: `ppswctl token list` shows all")]
    UnknownToken(String),

    // Credentials of operators, and the CA.
    #[error(
        "this would end {0}, the last valid admin credential: create another one first \
         (`ppswctl credentials create NAME --role admin`), or use --force. After that, only root \
         on a node can make one (`ppswd credentials`)"
    )]
    LastAdmin(String),
    /// There are two reasons, and `--force` may override both, so the operator has to see both.
    #[error("{0}. Besides, {1}")]
    Both(Box<Self>, Box<Self>),
    #[error("the credential {0} was revoked")]
    CredentialRevoked(String),
    #[error("{max} credentials have not expired yet, which is the maximum: use an existing one")]
    TooManyCredentials { max: usize },
    #[error("{max} credentials are known, which is the maximum")]
    NoRoomForRevocation { max: usize },
    #[error(
        "there is no credential {0:?} that was made or used here: `ppswctl credentials list` shows \
         all. To revoke one that root made on a node and that was never used, add --force"
    )]
    UnknownCredential(String),
    #[error(
        "the CA is already being replaced: `ppswctl ca retire` completes that, or says what is \
         missing"
    )]
    CaBeingReplaced,
    #[error("this node does not have the current CA yet: try again in a minute")]
    CaOutdated,
    #[error("the certificate of a CA is too long")]
    CaTooLong,
    #[error("the CA was replaced again meanwhile")]
    CaReplacedAgain,
    #[error(
        "node {nodes} has no certificate of the new CA yet, and could not come back without it: \
         start it and try again in a few seconds, or remove it (`ppswctl node remove N --force`)"
    )]
    CaNotAdopted { nodes: String },
    #[error(
        "these credentials would stop working with the old CA: {names}. Create new ones with the \
         same names for those in use (`ppswctl credentials create`), and use --force to invalidate \
         the others"
    )]
    CredentialsNeedOldCa { names: String },

    // Server certificates, DKIM keys and other secrets.
    #[error("expected at most {max} bytes of certificates and keys for {name}, found {bytes}")]
    CertificateTooLarge { name: String, bytes: usize, max: usize },
    #[error(
        "the cluster has {max} certificates, and no more are allowed: give each one several names"
    )]
    TooManyCertificates { max: usize },
    #[error(
        "{name} belongs to the certificate of {owner}: name that one first to replace it, or \
         remove it"
    )]
    CertificateNameTaken { name: String, owner: String },
    #[error(
        "the key {selector} of {domain} waits for its DNS record: publish it, or remove the key \
         first"
    )]
    DkimKeyPending { domain: String, selector: String },
    #[error("{domain} has the key {selector}: use `ppswctl dkim rotate` to replace it")]
    DkimKeyExists { domain: String, selector: String },
    #[error("{domain} has no key: use `ppswctl dkim add`")]
    NoDkimKey { domain: String },
    #[error("{domain} has a key {selector}: choose another --selector")]
    SelectorTaken { domain: String, selector: String },
    #[error("expected at most {max} keys: remove some")]
    TooManyDkimKeys { max: usize },
    #[error("another secret was added at the same time, with number {0}")]
    ConcurrentPathSecret(u32),
    #[error("expected at most {max} secrets in 30 days: bounces to the older ones would be lost")]
    TooManyPathSecrets { max: usize },
    #[error(
        "the URLs and CA files of all webhooks may have {max} bytes: move a common CA to `https_ca_file`"
    )]
    WebhooksTooLarge { max: usize },

    // Domains whose aliases are fetched.
    #[error("the URL, password or CA file is too long")]
    FetchSettingsTooLong,
    #[error("{max} domains are fetched already, which is the maximum")]
    TooManyFetchedDomains { max: usize },
    #[error("{0} is not fetched: `ppswctl domains list` shows which are")]
    NotFetched(String),
    #[error("{0} is no longer fetched")]
    NoLongerFetched(String),
    #[error("{0} was fetched again meanwhile")]
    FetchSuperseded(String),
    #[error("the settings of {0} have changed meanwhile")]
    FetchSettingsChanged(String),
    #[error(
        "the aliases of {domain} are fetched from {url} and cannot be set otherwise: change them \
         there, or begin with `ppswctl domains unset {domain}`"
    )]
    AliasesAreFetched { domain: String, url: String },

    // Users and standing rules.
    #[error(
        "{max} users are locked, which is the maximum: change passwords in users/passwd instead, \
         and unlock some"
    )]
    TooManyLocks { max: usize },
    #[error("{max} users have signed out today, which is the maximum")]
    TooManySignOuts { max: usize },
    #[error("the rule is too long: expected at most {max} bytes")]
    RuleTooLong { max: usize },

    // Versions and tables.
    #[error("no version has been pushed yet: begin with `ppswctl tables push DIR`")]
    NothingPushed,
    #[error("version {0} is not available: `ppswctl tables versions` shows all")]
    UnknownVersion(u64),
    #[error("version {0} is already active")]
    AlreadyActive(u64),
    #[error(
        "this was prepared for generation {expected}, but generation {active} is active \
         now{description}: check what it changed, and try again"
    )]
    StaleGeneration { expected: u64, active: u64, description: String },
    #[error("expected a --reason, for the audit trail")]
    NoReason,
    #[error("expected 1 to {} paths", limits::CHANGE_PATHS_MAX)]
    InvalidPathCount,
    #[error("{0} cannot be changed without a push")]
    NeedsPush(String),
    #[error(
        "{0} user tables are changed already, which is the limit of older nodes: update ppswd on \
         all nodes"
    )]
    TooManyChangedTables(usize),
    #[error("expected a table of a domain or list, found {0}")]
    NotEditable(String),
    #[error("the tables were edited meanwhile: try again")]
    ConcurrentEdit,
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

/// Lets a refusal be passed directly to the constructors of a gRPC status.
impl From<Refusal> for String {
    fn from(refusal: Refusal) -> Self {
        refusal.to_string()
    }
}
