//! Reads the password hashes of `users/passwd`, as crypt(3) and Dovecot write them.
//!
//! A value either has the form of crypt(3), such as `$6$SALT$CHECKSUM`, or begins with the name of
//! a Dovecot *scheme* in braces, such as `{SSHA}BASE64`. The two can be combined, as in
//! `{SHA512-CRYPT}$6$SALT$CHECKSUM`.
//!
//! This module checks only the form of a hash, so that `ppswctl` can report a broken entry before
//! its user fails to log in. The SMTP server compares passwords with the parsed
//! [`Hash`](enum@Hash).

use std::num::NonZeroU32;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use data_encoding::HEXLOWER_PERMISSIVE;

use crate::{
    limits::CONFIGURATION_ERRORS_MAX,
    tables::{TableError, Tables},
};

/// Name and path of the table.
pub const TABLE: &str = "users/passwd";

/// The maximum number of PBKDF2 iterations. So many take about a tenth of a second.
const ITERATIONS_MAX: u32 = 1_000_000;

/// The lengths of checksums, in digits of base64.
const MD5_DIGITS: usize = 22;
const SHA256_DIGITS: usize = 43;
const SHA512_DIGITS: usize = 86;

/// A plain hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    Md5,
    Sha1,
    Sha256,
    Sha512,
}

impl Algorithm {
    const fn digest_length(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }
}

/// Dovecot's schemes that hash the password once, and whether a salt follows it.
const DIGESTS: [(&str, Algorithm, bool); 11] = [
    ("SSHA", Algorithm::Sha1, true),
    ("SSHA256", Algorithm::Sha256, true),
    ("SSHA512", Algorithm::Sha512, true),
    ("SMD5", Algorithm::Md5, true),
    ("SHA", Algorithm::Sha1, false),
    ("SHA1", Algorithm::Sha1, false),
    ("SHA256", Algorithm::Sha256, false),
    ("SHA512", Algorithm::Sha512, false),
    ("MD5", Algorithm::Md5, false),
    ("PLAIN-MD5", Algorithm::Md5, false),
    ("LDAP-MD5", Algorithm::Md5, false),
];

/// Dovecot's schemes whose hashes name their own type between dollar signs.
const CRYPT_SCHEMES: [&str; 8] = [
    "CRYPT",
    "MD5-CRYPT",
    "SHA256-CRYPT",
    "SHA512-CRYPT",
    "BLF-CRYPT",
    "ARGON2",
    "ARGON2I",
    "ARGON2ID",
];

/// A well-formed password hash, without its `{SCHEME}` prefix. It does not implement `Debug`,
/// because it is a secret.
///
/// `ShaCrypt`, `Yescrypt`, `Bcrypt` and `Argon2` keep the whole text, such as `$6$SALT$CHECKSUM`,
/// because the libraries that verify them parse it themselves.
pub enum Hash<'a> {
    Md5Crypt {
        salt: &'a str,
        checksum: &'a str,
    },
    ShaCrypt(&'a str),
    Yescrypt(&'a str),
    Bcrypt(&'a str),
    Argon2(&'a str),
    Scram {
        iterations: u32,
        salt: Vec<u8>,
        stored_key: Vec<u8>,
        server_key: Vec<u8>,
    },
    /// PBKDF2 with HMAC-SHA-1.
    Pbkdf2 {
        iterations: NonZeroU32,
        salt: &'a str,
        key: Vec<u8>,
    },
    /// `digest` is computed over the password with `salt` appended. The salt may be empty.
    Digest {
        algorithm: Algorithm,
        digest: Vec<u8>,
        salt: Vec<u8>,
    },
    Plain(&'a str),
}

/// Why no password fits a hash. The texts do not contain the hash, because it is a secret too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadHash {
    /// `*` or `!`: the user is locked on purpose, as in /etc/shadow.
    #[error("the user is locked")]
    Locked,
    #[error(
        "the type of the hash is not supported; make a new one with `openssl passwd -6`, or write \
         `*` to lock the user"
    )]
    Unknown,
    #[error("the hash is malformed; copy all of it, and nothing after it")]
    Damaged,
}

impl<'a> Hash<'a> {
    /// Reads a value of the table.
    ///
    /// # Errors
    /// The hash has an unknown type, is damaged, or locks the user.
    pub fn parse(text: &'a str) -> Result<Self, BadHash> {
        let Some((scheme, rest)) = text.strip_prefix('{').and_then(|it| it.split_once('}')) else {
            return parse_crypt(text);
        };
        let scheme = scheme.to_ascii_uppercase();
        let hash = match scheme.as_str() {
            name if CRYPT_SCHEMES.contains(&name) => return parse_crypt(rest),
            // `{MD5}` can precede either an MD5-crypt hash (`{MD5}$1$…`) or a plain digest. Neither
            // hex nor base64 contains `$`, so the first character tells them apart.
            "MD5" if rest.starts_with('$') => return parse_crypt(rest),
            "PLAIN" | "CLEAR" | "CLEARTEXT" if rest.is_empty() => None,
            "PLAIN" | "CLEAR" | "CLEARTEXT" => Some(Self::Plain(rest)),
            "SCRAM-SHA-256" => parse_scram(rest),
            "PBKDF2" => parse_pbkdf2(rest),
            name => return parse_digest(name, rest),
        };
        hash.ok_or(BadHash::Damaged)
    }
}

/// Returns a fault for each user whose hash fits no password, unless that is meant as a lock.
#[must_use]
pub fn faults(tables: &Tables) -> Vec<TableError> {
    let all = tables.entries(TABLE).filter_map(|(user, hash, line)| entry_fault(user, hash, line));
    let mut faults: Vec<TableError> = all.take(CONFIGURATION_ERRORS_MAX).collect();
    faults.sort_by_key(|fault| fault.line);
    faults
}

/// Returns the fault of one entry. An empty hash, like a lock, is not reported.
fn entry_fault(user: &str, hash: &str, line: usize) -> Option<TableError> {
    match Hash::parse(hash) {
        Err(error @ (BadHash::Unknown | BadHash::Damaged)) if !hash.is_empty() => {
            let what = format!("{user:?} can never log in: {error}");
            Some(TableError { file: TABLE.to_owned(), line, what })
        }
        _ => None,
    }
}

/// Reads a hash of the form `$TYPE$…`. Each type fixes the number of its fields and the length of
/// its checksum.
fn parse_crypt(text: &str) -> Result<Hash<'_>, BadHash> {
    if text.starts_with(['*', '!']) {
        return Err(BadHash::Locked);
    }
    let fields: Vec<&str> = text.strip_prefix('$').ok_or(BadHash::Unknown)?.split('$').collect();
    let Some((kind, fields)) = fields.split_first() else { return Err(BadHash::Unknown) };

    let hash = match *kind {
        "1" => parse_md5_crypt(fields),
        "5" => is_sha_crypt(fields, SHA256_DIGITS).then_some(Hash::ShaCrypt(text)),
        "6" => is_sha_crypt(fields, SHA512_DIGITS).then_some(Hash::ShaCrypt(text)),
        "y" => is_yescrypt(fields).then_some(Hash::Yescrypt(text)),
        "2a" | "2b" | "2y" => is_bcrypt(fields).then_some(Hash::Bcrypt(text)),
        "argon2i" | "argon2id" => is_argon2(fields).then_some(Hash::Argon2(text)),
        _ => return Err(BadHash::Unknown),
    };
    hash.ok_or(BadHash::Damaged)
}

fn parse_md5_crypt<'a>(fields: &[&'a str]) -> Option<Hash<'a>> {
    let &[salt, checksum] = fields else { return None };
    if salt.len() > 8 || !is_crypt_base64(checksum, MD5_DIGITS) {
        return None;
    }
    Some(Hash::Md5Crypt { salt, checksum })
}

fn is_sha_crypt(fields: &[&str], checksum_digits: usize) -> bool {
    match fields {
        [_salt, checksum] => is_crypt_base64(checksum, checksum_digits),
        [rounds, _salt, checksum] => {
            number_after(rounds, "rounds=").is_some() && is_crypt_base64(checksum, checksum_digits)
        }
        _ => false,
    }
}

fn is_yescrypt(fields: &[&str]) -> bool {
    let [_costs, _salt, checksum] = fields else { return false };
    is_crypt_base64(checksum, SHA256_DIGITS)
}

fn is_bcrypt(fields: &[&str]) -> bool {
    // bcrypt joins 22 digits of salt and 31 of checksum in one field.
    let [cost, salt_and_checksum] = fields else { return false };
    matches!(number_after(cost, ""), Some(4..=31)) && is_crypt_base64(salt_and_checksum, 53)
}

/// Whether a text consists of exactly `length` digits of crypt's base64.
fn is_crypt_base64(text: &str, length: usize) -> bool {
    text.len() == length
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/'))
}

fn number_after(text: &str, prefix: &str) -> Option<u32> {
    text.strip_prefix(prefix)?.parse().ok()
}

/// Whether the fields of an Argon2 hash are well formed. `costs` must give the memory, the number
/// of passes and the parallelism, as in `m=65536,t=3,p=1`.
fn is_argon2(fields: &[&str]) -> bool {
    // These are the least that the PHC string format allows.
    const SALT_BYTES_MIN: usize = 8;
    const KEY_BYTES_MIN: usize = 10;

    // The leading version field (`v=19`) is optional.
    let ([_, costs, salt, key] | [costs, salt, key]) = fields else { return false };
    ["m=", "t=", "p="].into_iter().all(|name| has_cost(costs, name))
        && STANDARD_NO_PAD.decode(salt).is_ok_and(|salt| salt.len() >= SALT_BYTES_MIN)
        && STANDARD_NO_PAD.decode(key).is_ok_and(|key| key.len() >= KEY_BYTES_MIN)
}

fn has_cost(costs: &str, name: &str) -> bool {
    costs.split(',').any(|cost| number_after(cost, name).is_some_and(|n| n > 0))
}

/// Reads `ITERATIONS,SALT,STORED KEY,SERVER KEY`.
fn parse_scram(text: &str) -> Option<Hash<'_>> {
    let mut fields = text.split(',');
    let iterations = parse_iterations(fields.next()?)?.get();
    let salt = STANDARD.decode(fields.next()?).ok()?;
    let stored_key = STANDARD.decode(fields.next()?).ok()?;
    let server_key = STANDARD.decode(fields.next()?).ok()?;

    let key_length = Algorithm::Sha256.digest_length();
    if stored_key.len() != key_length || server_key.len() != key_length {
        return None;
    }
    Some(Hash::Scram { iterations, salt, stored_key, server_key })
}

/// Reads `$1$SALT$ITERATIONS$KEY`.
fn parse_pbkdf2(text: &str) -> Option<Hash<'_>> {
    let (salt, rest) = text.strip_prefix("$1$")?.split_once('$')?;
    let (count, key) = rest.split_once('$')?;
    let key = decode_hex(key).filter(|key| key.len() == Algorithm::Sha1.digest_length())?;
    Some(Hash::Pbkdf2 { iterations: parse_iterations(count)?, salt, key })
}

fn parse_iterations(text: &str) -> Option<NonZeroU32> {
    text.parse().ok().filter(|count: &NonZeroU32| count.get() <= ITERATIONS_MAX)
}

/// Reads one of [`DIGESTS`]. The scheme may end with an encoding, as in `SSHA.HEX`.
fn parse_digest<'a>(scheme: &str, text: &str) -> Result<Hash<'a>, BadHash> {
    let (name, encoding) = scheme.split_once('.').unwrap_or((scheme, ""));
    let found = DIGESTS.into_iter().find(|(known, ..)| *known == name);
    let (_, algorithm, is_salted) = found.ok_or(BadHash::Unknown)?;
    let length = algorithm.digest_length();
    let bytes = match encoding {
        "HEX" => decode_hex(text),
        // Without a named encoding, an unsalted digest may be in hex or in base64. Its size is
        // fixed, so the length of the text decides: MD5 takes 32 characters in hex, and 24 in
        // base64. This does not work with a salt, which may have any length.
        "" if !is_salted && text.len() == 2 * length => decode_hex(text),
        "" | "B64" | "BASE64" => STANDARD.decode(text).ok(),
        _ => return Err(BadHash::Unknown),
    };

    // The decoded bytes are the digest followed by the salt, which takes up all the rest.
    let mut digest = bytes.ok_or(BadHash::Damaged)?;
    let has_valid_length = if is_salted { digest.len() > length } else { digest.len() == length };
    if !has_valid_length {
        return Err(BadHash::Damaged);
    }
    let salt = digest.split_off(length);
    Ok(Hash::Digest { algorithm, digest, salt })
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "$5$saltstring$C3o4O1TC6aRHF4FI.QSZMXtHbaj2gSXr4sUc/3NcUi.";

    #[test]
    fn hashes_that_fit_no_password_are_faults() {
        let lines = [
            (GOOD.to_owned(), ""),
            (format!("{{sha256-crypt}}{GOOD}"), ""),
            (format!("!{GOOD}"), ""),
            ("{CRYPT}*".to_owned(), ""),
            (String::new(), ""),
            ("secret".to_owned(), "not supported"),
            ("{CRYPT}saHW9GdxihkGQ".to_owned(), "not supported"),
            (format!("{{CRAM-MD5}}{}", "0".repeat(64)), "not supported"),
            (GOOD[..40].to_owned(), "malformed"),
            (format!("{GOOD}:1000:1000::/home/u"), "malformed"),
            ("{SSHA}c2hvcnQ=".to_owned(), "malformed"),
            ("{SCRAM-SHA-256}4096,c2FsdA==".to_owned(), "malformed"),
            ("$argon2id$v=19$m=65536,t=2,p=1$c29tZXNhbHQ".to_owned(), "malformed"),
        ];
        for (hash, expected) in lines {
            let files = [(TABLE.to_owned(), format!("# Users.\nu {hash}\n").into_bytes())];
            let faults = faults(&Tables::from_files(&files.into()).unwrap());
            assert_eq!(faults.len(), usize::from(!expected.is_empty()), "{hash}");
            for fault in faults {
                assert!(fault.line == 2 && fault.what.contains(expected), "{hash}: {fault}");
                assert!(!fault.what.contains(&hash), "{fault}");
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn text_without_a_scheme_or_a_type_is_no_hash(text in "[^{$].{0,80}") {
            proptest::prop_assert!(Hash::parse(&text).is_err());
        }
    }
}
