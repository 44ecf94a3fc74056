//! ARC (RFC 8617): a host that forwards a message seals its authentication results into it. Later
//! hosts need them because forwarders such as mailing lists change messages, which breaks DMARC.
//!
//! Each such host, a *sealer*, adds a set of three fields: its results, a signature of the message,
//! and a seal over all sets so far. The *chain* of sets passes if the newest message signature and
//! all seals are valid. A *witness* is a trusted sealer that has seen DMARC pass.

mod seal;
mod sets;
#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::time::timeout;

pub use seal::seal;

use self::sets::Set;
use crate::{
    Hashes, Lookup,
    dkim::{
        fault::SignatureError,
        key::{self, PublicKey},
        signature::{Algorithm, MessageSignature, Signer},
    },
    header::{self, ARC_SEAL, Field, Form, Index},
    results, tags,
};

/// Time for fetching all keys of a chain.
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);

/// The validation status of a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChainResult {
    /// The message has no ARC field.
    #[default]
    None,
    Pass,
    Fail,
    /// A key could not be fetched.
    TempError,
}

impl ChainResult {
    /// Returns the keyword in `Authentication-Results`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::TempError => "temperror",
        }
    }
}

/// The ARC sets of a message, after they have been checked.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    pub result: ChainResult,
    /// The highest instance number.
    pub sets: usize,
    /// The reason why the chain does not pass, for people.
    pub why: String,
    /// The sealers, the newest first. Empty unless the chain passes and protects `From`.
    sealers: Vec<Sealer>,
    /// The domains that claim to have signed, the newest first. Empty unless a key was unavailable.
    unverified: Vec<Sealer>,
}

#[derive(Clone, Debug)]
struct Sealer {
    domain: String,
    /// The author domains for which DMARC passed there.
    confirmed_authors: Vec<String>,
}

impl Chain {
    /// Returns a trusted sealer that has seen DMARC pass for the author's domain. All sealers after it
    /// must be trusted too, because they could have changed the message.
    #[must_use]
    pub fn witness(&self, author_domain: &str, trusts: &dyn Fn(&str) -> bool) -> Option<String> {
        witness_among(&self.sealers, author_domain, trusts)
    }

    /// Returns the sealer that may turn out to be a [witness](Self::witness) when the DNS answers again.
    #[must_use]
    pub fn possible_witness(
        &self,
        author_domain: &str,
        trusts: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        witness_among(&self.unverified, author_domain, trusts)
    }
}

fn witness_among(
    sealers: &[Sealer],
    author_domain: &str,
    trusts: &dyn Fn(&str) -> bool,
) -> Option<String> {
    for sealer in sealers.iter().take_while(|sealer| trusts(&sealer.domain)) {
        if sealer.confirmed_authors.iter().any(|domain| domain.eq_ignore_ascii_case(author_domain))
        {
            return Some(sealer.domain.clone());
        }
    }
    None
}

/// Validates the chain of a message (RFC 8617 §5.2).
pub async fn verify(dns: &dyn Lookup, header: &[u8], hashes: &Hashes, now_seconds: u64) -> Chain {
    let fields: Vec<Field<'_>> = header::split(header).collect();
    if !fields.iter().any(Field::is_arc) {
        return Chain::default();
    }
    let mut chain = Chain { sets: sets::highest_instance(&fields), ..Chain::default() };

    // Boxed, so that the future for ordinary messages stays small.
    let validation = Box::pin(timeout(CHECK_TIME_MAX, validate(dns, fields, hashes, now_seconds)));
    let outcome = match validation.await {
        Ok(outcome) => outcome,
        Err(_) => Err(SignatureError::KeyUnavailable("no answer from the DNS in time".into())),
    };

    match outcome {
        Ok(sealers) => {
            chain.result = ChainResult::Pass;
            chain.sealers = sealers;
        }
        Err(error @ SignatureError::KeyUnavailable(_)) => {
            chain.result = ChainResult::TempError;
            chain.why = error.to_string();
            chain.unverified = claimed_signers(header).unwrap_or_default();
        }
        Err(error) => {
            chain.result = ChainResult::Fail;
            chain.why = error.to_string();
        }
    }
    chain
}

/// Returns the signers in the order in which their keys are fetched. The signer of the message
/// comes first. It must be trusted like the sealers, because a forger could otherwise cause a
/// temporary error by naming a broken domain there.
fn claimed_signers(header: &[u8]) -> Result<Vec<Sealer>, SignatureError> {
    let fields: Vec<Field<'_>> = header::split(header).collect();
    let sets = sets::collect(&fields)?;
    let newest = sets.last().ok_or(SignatureError::BrokenChain)?.signature;
    let signature = MessageSignature::parse(newest, &newest.tags())?;
    let mut signers =
        vec![Sealer { domain: signature.signer.domain, confirmed_authors: Vec::new() }];
    for set in sets.iter().rev() {
        let confirmed_authors = results::confirmed_authors(set.sealed_results());
        signers.push(Sealer { domain: parse_seal_signer(set)?.domain, confirmed_authors });
    }
    Ok(signers)
}

/// Verifies the newest message signature and all seals. Returns the sealers, the newest first.
async fn validate(
    dns: &dyn Lookup,
    fields: Vec<Field<'_>>,
    hashes: &Hashes,
    now_seconds: u64,
) -> Result<Vec<Sealer>, SignatureError> {
    let sets = sets::collect(&fields)?;
    let signers =
        sets.iter().map(parse_seal_signer).collect::<Result<Vec<Signer>, SignatureError>>()?;
    // Only the newest message signature is about the message as it came.
    let newest = sets.last().ok_or(SignatureError::BrokenChain)?.signature;
    let signature = MessageSignature::parse(newest, &newest.tags())?;
    // A message signature must not cover seals.
    if signature.signed_names.iter().any(|name| tags::eq_ignore_case(name, ARC_SEAL)) {
        return Err(SignatureError::InvalidTag("h"));
    }
    signature.check_expiry(now_seconds)?;
    signature.check_body(hashes)?;
    let index = Index::new(fields);
    let mut keys = KeyCache { dns, fetched: Vec::new() };
    keys.verify(&signature.signed_text(&index), &signature.signer).await?;

    let mut sealers = verify_seals(&mut keys, &sets, signers).await?;

    // If `From` is not signed, the chain is valid, but says nothing about the visible author.
    if signature.check_from_is_signed(&index).is_err() {
        sealers.clear();
    }
    Ok(sealers)
}

/// Verifies the seal of each set, whose signer has the same index. Returns the newest sealer first.
async fn verify_seals(
    keys: &mut KeyCache<'_>,
    sets: &[Set<'_>],
    signers: Vec<Signer>,
) -> Result<Vec<Sealer>, SignatureError> {
    // A seal signs all fields of the sets up to itself. So all sets are written once, and the text
    // is then cut back to each seal in turn.
    let mut text = Vec::new();
    let mut seal_starts = Vec::new();
    for set in sets {
        seal_starts.push(set.write(&mut text));
    }

    let mut sealers = Vec::new();
    for ((set, signer), start) in sets.iter().zip(signers).zip(seal_starts).rev() {
        text.truncate(start);
        set.seal.write_unsigned(signer.signature_range.clone(), Form::Relaxed, &mut text);
        keys.verify(&text, &signer).await?;
        let confirmed_authors = results::confirmed_authors(set.sealed_results());
        sealers.push(Sealer { domain: signer.domain, confirmed_authors });
    }
    Ok(sealers)
}

fn parse_seal_signer(set: &Set<'_>) -> Result<Signer, SignatureError> {
    let tags = set.seal.tags();
    // A seal must not list header fields (RFC 8617 §4.1.3).
    if tags.get("h").is_some() {
        return Err(SignatureError::InvalidTag("h"));
    }
    Signer::parse(&tags)
}

/// The keys of a chain. Each is fetched only after the previous signature has been verified, so a
/// forged chain costs a single query.
struct KeyCache<'a> {
    dns: &'a dyn Lookup,
    fetched: Vec<FetchedKey>,
}

struct FetchedKey {
    name: String,
    algorithm: Algorithm,
    key: PublicKey,
}

impl KeyCache<'_> {
    /// Verifies a signature over `text`, and fetches its key unless an earlier one has used it.
    async fn verify(&mut self, text: &[u8], signer: &Signer) -> Result<(), SignatureError> {
        for FetchedKey { name, algorithm, key } in &self.fetched {
            if *name == signer.key_name && *algorithm == signer.algorithm {
                return key.verify(text, signer);
            }
        }
        let key = key::fetch(self.dns, signer).await?;
        key.verify(text, signer)?;
        self.fetched.push(FetchedKey {
            name: signer.key_name.clone(),
            algorithm: signer.algorithm,
            key,
        });
        Ok(())
    }
}
