//! Groups the ARC fields of a header into sets.

use crate::{
    dkim::fault::Fault,
    header::{ARC_RESULTS, ARC_SEAL, ARC_SIGNATURE, Field, Form},
    tags::{self, Tags},
};

/// RFC 8617 §4.2.1.
pub(super) const SETS_MAX: usize = 50;

/// The three fields that one host has added.
pub(super) struct Set<'a> {
    results: Field<'a>,
    pub(super) signature: Field<'a>,
    pub(super) seal: Field<'a>,
}

impl Set<'_> {
    /// Appends the fields as later seals sign them (RFC 8617 §5.1.1). Returns where the seal begins.
    pub(super) fn write(&self, text: &mut Vec<u8>) -> usize {
        self.results.write(Form::Relaxed, text);
        self.signature.write(Form::Relaxed, text);
        let start = text.len();
        self.seal.write(Form::Relaxed, text);
        start
    }

    /// Returns the results without the instance number, as in `Authentication-Results`.
    pub(super) fn sealed_results(&self) -> &[u8] {
        self.results.value().splitn(2, |byte| *byte == b';').nth(1).unwrap_or_default()
    }
}

/// Returns the sets, the oldest first, if their structure is valid (RFC 8617 §5.2, steps 1 to 3).
pub(super) fn collect<'a>(fields: &[Field<'a>]) -> Result<Vec<Set<'a>>, Fault> {
    let arc = fields.iter().filter(|field| field.is_arc()).take(3 * SETS_MAX + 1);
    let numbered: Vec<_> = arc.map(|field| (instance(field), *field)).collect();
    if !numbered.len().is_multiple_of(3) {
        return Err(Fault::BrokenChain);
    }
    // No field can be left over or doubled if each of these is found.
    let set = |number: usize| {
        let field = |name: &str| {
            let found = numbered.iter().find(|(own, field)| *own == Some(number) && field.is(name));
            found.map(|(_, field)| *field).ok_or(Fault::BrokenChain)
        };
        let seal = field(ARC_SEAL)?;
        if has_status(&seal, "fail") {
            return Err(Fault::FailedChain);
        }
        if !has_status(&seal, if number == 1 { "none" } else { "pass" }) {
            return Err(Fault::InvalidTag("cv"));
        }
        Ok(Set { results: field(ARC_RESULTS)?, signature: field(ARC_SIGNATURE)?, seal })
    };
    (1..=numbered.len() / 3).map(set).collect()
}

/// Returns the highest instance number of any ARC field, or 0.
pub(super) fn highest_instance(fields: &[Field<'_>]) -> usize {
    fields.iter().filter(|field| field.is_arc()).filter_map(instance).max().unwrap_or(0)
}

/// Tells whether the newest seal says that the chain has failed.
pub(super) fn has_ended(fields: &[Field<'_>]) -> bool {
    let seals = fields.iter().filter(|field| field.is(ARC_SEAL));
    seals.max_by_key(|seal| instance(seal)).is_some_and(|seal| has_status(seal, "fail"))
}

fn has_status(seal: &Field<'_>, status: &str) -> bool {
    seal.tags().get("cv").is_some_and(|found| tags::is(found, status))
}

fn instance(field: &Field<'_>) -> Option<usize> {
    // The results are no tag list: only their first part is a tag.
    let tags = match field.is(ARC_RESULTS) {
        true => Tags::parse(field.value().split(|byte| *byte == b';').next()?),
        false => field.tags(),
    };
    usize::try_from(tags::number(tags.get("i")?)?).ok()
}
