//! Groups the ARC fields of a header into sets.
//!
//! Each host that seals a message adds one *set* of three fields. They share an *instance* number
//! (`i=`), which counts from 1. The seal's `cv=` tag says how that host judged the chain before it:
//! `none` for the first host, and `pass` or `fail` for later ones.

use crate::{
    dkim::fault::SignatureError,
    header::{ARC_RESULTS, ARC_SEAL, ARC_SIGNATURE, Field, Form},
    tags::{self, Tags},
};

/// The longest chain (RFC 8617 §4.2.1).
pub(super) const SETS_MAX: usize = 50;

const FIELDS_PER_SET: usize = 3;

/// An ARC field with its instance number, if it has a valid one.
type NumberedField<'a> = (Option<usize>, Field<'a>);

/// The three fields that one host has added.
pub(super) struct Set<'a> {
    results: Field<'a>,
    pub(super) signature: Field<'a>,
    pub(super) seal: Field<'a>,
}

impl Set<'_> {
    /// Appends the fields as later seals sign them (RFC 8617 §5.1.1). Returns the seal's offset.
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
pub(super) fn collect<'a>(fields: &[Field<'a>]) -> Result<Vec<Set<'a>>, SignatureError> {
    // One field more than the limit is taken, so that an overlong chain fails the next check.
    let arc = fields.iter().filter(|field| field.is_arc()).take(FIELDS_PER_SET * SETS_MAX + 1);
    let numbered: Vec<_> = arc.map(|field| (instance(field), *field)).collect();
    if !numbered.len().is_multiple_of(FIELDS_PER_SET) {
        return Err(SignatureError::BrokenChain);
    }

    // If all these sets are complete, no field can be left over or duplicated.
    let count = numbered.len() / FIELDS_PER_SET;
    (1..=count).map(|number| find_set(&numbered, number)).collect()
}

fn find_set<'a>(fields: &[NumberedField<'a>], number: usize) -> Result<Set<'a>, SignatureError> {
    let seal = find_field(fields, number, ARC_SEAL)?;
    if has_status(&seal, "fail") {
        return Err(SignatureError::FailedChain);
    }
    let expected_status = if number == 1 { "none" } else { "pass" };
    if !has_status(&seal, expected_status) {
        return Err(SignatureError::InvalidTag("cv"));
    }

    let results = find_field(fields, number, ARC_RESULTS)?;
    let signature = find_field(fields, number, ARC_SIGNATURE)?;
    Ok(Set { results, signature, seal })
}

fn find_field<'a>(
    fields: &[NumberedField<'a>],
    number: usize,
    name: &str,
) -> Result<Field<'a>, SignatureError> {
    for (instance, field) in fields {
        if *instance == Some(number) && field.has_name(name) {
            return Ok(*field);
        }
    }
    Err(SignatureError::BrokenChain)
}

/// Returns the highest instance number of any ARC field, or 0.
pub(super) fn highest_instance(fields: &[Field<'_>]) -> usize {
    fields.iter().filter(|field| field.is_arc()).filter_map(instance).max().unwrap_or(0)
}

/// Tells whether the newest seal says that the chain has failed.
pub(super) fn has_ended(fields: &[Field<'_>]) -> bool {
    let seals = fields.iter().filter(|field| field.has_name(ARC_SEAL));
    seals.max_by_key(|seal| instance(seal)).is_some_and(|seal| has_status(seal, "fail"))
}

fn has_status(seal: &Field<'_>, status: &str) -> bool {
    seal.tags().get("cv").is_some_and(|found| tags::eq_ignore_case(found, status))
}

fn instance(field: &Field<'_>) -> Option<usize> {
    let tags = if field.has_name(ARC_RESULTS) {
        // This field is not a tag list: only its first part is a tag.
        Tags::parse(field.value().split(|byte| *byte == b';').next()?)
    } else {
        field.tags()
    };
    usize::try_from(tags::parse_number(tags.get("i")?)?).ok()
}
