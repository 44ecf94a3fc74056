//! Adds our own ARC set (RFC 8617 §5.1).

use super::{
    ChainResult,
    sets::{self, SETS_MAX, Set},
};
use crate::{
    Hashes,
    dkim::{
        Key, SignError,
        sign::{finish_signature_field, sign_message},
    },
    header::{self, ARC_RESULTS, ARC_SEAL, ARC_SIGNATURE, Field, Form},
};

/// Returns the three fields of a new set, each with its CRLF.
///
/// `results` is the value of our own `Authentication-Results`, and `chain` is what [`super::verify`]
/// found when the message arrived. There is no new set if that result is temporary or does not fit the
/// header any more, if the chain is full, or if its newest seal already says that it has failed.
///
/// # Errors
/// The key cannot sign, or the hashes were not computed for signing.
pub fn seal(
    key: &dyn Key,
    header: &[u8],
    hashes: &Hashes,
    results: &str,
    chain: ChainResult,
    now_seconds: u64,
) -> Result<Option<String>, SignError> {
    let fields: Vec<Field<'_>> = header::split(header).filter(Field::is_arc).collect();
    let Some(earlier_sets) = sets_to_sign(&fields, chain) else { return Ok(None) };
    let highest_instance = sets::highest_instance(&fields);
    if highest_instance >= SETS_MAX {
        return Ok(None);
    }

    let instance = format!("i={}", highest_instance + 1);
    let results = format!("{ARC_RESULTS}: {instance}; {}\r\n", results.trim());
    let signature = sign_message(ARC_SIGNATURE, &instance, key, header, &[], hashes, now_seconds)?;

    // The seal signs the earlier sets, then the two other new fields, and finally itself.
    let mut signed_text = Vec::new();
    for set in earlier_sets {
        set.write(&mut signed_text);
    }
    for field in [&results, &signature].into_iter().filter_map(|new| Field::parse(new.as_bytes())) {
        field.write(Form::Relaxed, &mut signed_text);
    }

    let value = format!(
        "{instance}; a={}; t={now_seconds}; cv={};\r\n\td={}; s={};\r\n\tb=",
        key.algorithm(),
        chain.word(),
        key.domain(),
        key.selector()
    );
    let seal = finish_signature_field(ARC_SEAL, &value, key, signed_text)?;
    Ok(Some(seal + &signature + &results))
}

/// Returns the earlier sets that our seal must cover, or `None` if the chain cannot be extended.
fn sets_to_sign<'a>(fields: &[Field<'a>], chain: ChainResult) -> Option<Vec<Set<'a>>> {
    let has_chain = !fields.is_empty();
    match chain {
        ChainResult::None if !has_chain => Some(Vec::new()),
        ChainResult::Pass if has_chain => sets::collect(fields).ok(),
        // The seal of a failed chain signs only its own set (RFC 8617 §5.1.2).
        ChainResult::Fail if has_chain && !sets::has_ended(fields) => Some(Vec::new()),
        _ => None,
    }
}
