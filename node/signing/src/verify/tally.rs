//! The results of a message, as aggregate DMARC reports count them (RFC 9990).

use std::cmp::Reverse;

use ppsw_auth::{
    dkim::{DkimResult, Signature},
    dmarc::{Dmarc, DmarcResult, Policy},
    spf::Spf,
};
use serde::{Deserialize, Serialize};

/// Signatures of a message that a report lists, the valid ones first.
const SIGNATURES_MAX: usize = 3;

/// Longest name in a row. Senders choose these names, and all nodes keep the rows for a day.
const NAME_BYTES_MAX: usize = 100;

/// The results for one author domain. Nodes exchange it as JSON, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    #[serde(skip)]
    pub author: String,
    /// `none`, `quarantine` or `reject`: our treatment of the message.
    pub disposition: String,
    /// The message has failed, and the domain has asked for another treatment than ours.
    pub is_overridden: bool,
    /// The domain, the scope and the result.
    pub spf: [String; 3],
    /// The domain, the selector and the result of each signature.
    pub dkim: Vec<[String; 3]>,
    #[serde(skip)]
    asked: Option<Policy>,
}

/// Returns a row for each author domain that has a policy.
pub(super) fn rows(found: &[Dmarc], spf: &Spf, signatures: &[Signature]) -> Vec<Row> {
    let name = |name: &str| {
        name.chars().filter(char::is_ascii_graphic).take(NAME_BYTES_MAX).collect::<String>()
    };
    let row = |dmarc: &Dmarc| {
        let asked = match dmarc.result {
            DmarcResult::Pass => None,
            DmarcResult::TempError(_) if dmarc.published.is_some() => None,
            DmarcResult::Fail(policy) => Some(policy),
            _ => return None,
        };
        // The signature that has made DMARC pass must be among those that are kept.
        let mut signatures = Vec::from_iter(signatures);
        signatures.sort_by_key(|it| {
            let labels = it.domain.rsplit('.').zip(dmarc.domain.rsplit('.'));
            let shared = labels.take_while(|(signer, author)| signer == author).count();
            (it.result != DkimResult::Pass, it.domain != dmarc.domain, Reverse(shared))
        });
        signatures.truncate(SIGNATURES_MAX);
        let scope = if spf.is_helo { "helo" } else { "mfrom" };
        Some(Row {
            author: dmarc.domain.clone(),
            spf: [name(&spf.domain), scope.to_owned(), spf.result.word().to_owned()],
            dkim: signatures
                .iter()
                .map(|it| [name(&it.domain), name(&it.selector), it.result.word().to_owned()])
                .collect(),
            asked,
            ..Row::default()
        })
    };
    found.iter().filter_map(row).collect()
}

impl Row {
    /// Records how the message was treated. That is reported only if it has failed, because other
    /// refusals, such as those of spam, are none of the domain's business.
    pub fn treated(&self, treatment: Policy) -> Self {
        let disposition = self.asked.map_or(Policy::None, |asked| treatment.min(asked));
        let is_overridden = self.asked.is_some_and(|asked| asked != disposition);
        Self { disposition: disposition.word().to_owned(), is_overridden, ..self.clone() }
    }
}
