//! Turns the authentication results of a message into rows for aggregate DMARC reports (RFC 9990).
//! Messages with equal rows are counted together.

use std::cmp::Reverse;

use ppsw_sender_auth::{
    dkim::{DkimResult, Signature},
    dmarc::{Dmarc, DmarcResult, Policy},
    spf::Spf,
};
use serde::{Deserialize, Serialize};

/// How many signatures of a message a row lists at most.
const SIGNATURES_MAX: usize = 3;

/// Longest name in a row. Senders choose these names, and all nodes keep the rows for a day.
const NAME_BYTES_MAX: usize = 100;

/// The results for one author domain. Nodes exchange it as JSON, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// The author's domain. It is stored next to the row, and so is not part of the JSON.
    #[serde(skip)]
    pub author: String,
    /// `none`, `quarantine` or `reject`: our treatment of the message.
    pub disposition: String,
    /// The message has failed, and the domain has asked for another treatment than ours.
    pub is_overridden: bool,
    /// The checked domain, the scope (`helo` or `mfrom`) and the SPF result.
    pub spf: [String; 3],
    /// The domain, the selector and the result of each signature.
    pub dkim: Vec<[String; 3]>,
    /// The treatment that the domain requests, if the message has failed.
    #[serde(skip)]
    requested: Option<Policy>,
}

/// Returns a row for each author domain that has a policy.
pub(super) fn rows(authors: &[Dmarc], spf: &Spf, signatures: &[Signature]) -> Vec<Row> {
    authors.iter().filter_map(|dmarc| row(dmarc, spf, signatures)).collect()
}

/// Builds the row of one author domain, if it is to be reported. The disposition is filled in later
/// by [`Row::treated`].
fn row(dmarc: &Dmarc, spf: &Spf, signatures: &[Signature]) -> Option<Row> {
    let requested = match dmarc.result {
        DmarcResult::Pass => None,
        DmarcResult::TempError(_) if dmarc.published.is_some() => None,
        DmarcResult::Fail(policy) => Some(policy),
        _ => return None,
    };
    let signatures = most_relevant(signatures, &dmarc.domain);
    Some(Row {
        author: dmarc.domain.clone(),
        spf: spf_columns(spf),
        dkim: signatures.iter().copied().map(dkim_columns).collect(),
        requested,
        ..Row::default()
    })
}

/// Chooses the signatures to list, so that the one that has made DMARC pass is among them.
fn most_relevant<'a>(signatures: &'a [Signature], author: &str) -> Vec<&'a Signature> {
    let mut chosen = Vec::from_iter(signatures);
    chosen.sort_by_key(|signature| Reverse(Relevance::new(signature, author)));
    chosen.truncate(SIGNATURES_MAX);
    chosen
}

/// How much a signature matters for an author domain. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Relevance {
    is_valid: bool,
    is_by_author: bool,
    /// The number of trailing labels that the signer has in common with the author.
    shared_labels: usize,
}

impl Relevance {
    fn new(signature: &Signature, author: &str) -> Self {
        let label_pairs = signature.domain.rsplit('.').zip(author.rsplit('.'));
        Self {
            is_valid: signature.result == DkimResult::Pass,
            is_by_author: signature.domain == author,
            shared_labels: label_pairs.take_while(|(left, right)| left == right).count(),
        }
    }
}

fn spf_columns(spf: &Spf) -> [String; 3] {
    let scope = if spf.is_helo { "helo" } else { "mfrom" };
    [sanitised(&spf.domain), scope.to_owned(), spf.result.word().to_owned()]
}

fn dkim_columns(signature: &Signature) -> [String; 3] {
    let result = signature.result.word().to_owned();
    [sanitised(&signature.domain), sanitised(&signature.selector), result]
}

/// Reduces a name that the sender has chosen to printable ASCII of a limited length.
fn sanitised(name: &str) -> String {
    name.chars().filter(char::is_ascii_graphic).take(NAME_BYTES_MAX).collect()
}

impl Row {
    /// Returns the row with our treatment of the message. The reported disposition is never
    /// stricter than the domain has requested, and is `none` unless DMARC has failed. Refusals for
    /// other reasons, such as spam, are thus not disclosed.
    pub fn treated(&self, treatment: Policy) -> Self {
        let disposition = self.requested.map_or(Policy::None, |requested| treatment.min(requested));
        let is_overridden = self.requested.is_some_and(|requested| requested != disposition);
        Self { disposition: disposition.word().to_owned(), is_overridden, ..self.clone() }
    }
}
