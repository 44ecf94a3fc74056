//! Checks passwords against the hashes of `users/passwd`.

use aws_lc_rs::{digest, pbkdf2};
use ppsw_policy::passwords::{Algorithm, BadHash, Hash};
use sha_crypt::{PasswordVerifier, ShaCrypt};

use super::{
    md5_crypt,
    scram::{StoredKeys, is_equal},
};

/// Whether a password matches a hash. Most schemes are slow on purpose, so this blocks for a
/// while. The comparison takes constant time.
///
/// # Errors
/// The hash has an unknown type, is damaged, or locks the user.
pub(super) fn is_right(password: &[u8], hash: &str) -> Result<bool, BadHash> {
    match Hash::parse(hash)? {
        Hash::ShaCrypt(hash) => {
            password_matched(ShaCrypt::default().verify_password(password, hash))
        }
        Hash::Yescrypt(hash) => {
            password_matched(yescrypt::Yescrypt::default().verify_password(password, hash))
        }
        Hash::Argon2(hash) => {
            password_matched(argon2::Argon2::default().verify_password(password, hash))
        }
        Hash::Bcrypt(hash) => bcrypt::verify(password, hash).map_err(|_| BadHash::Damaged),
        Hash::Md5Crypt { salt, checksum } => {
            Ok(is_equal(&md5_crypt::checksum(password, salt.as_bytes()), checksum.as_bytes()))
        }
        Hash::Scram { .. } => {
            StoredKeys::parse(hash).map(|stored| stored.is_right(password)).ok_or(BadHash::Damaged)
        }
        Hash::Pbkdf2 { iterations, salt, key } => {
            let algorithm = pbkdf2::PBKDF2_HMAC_SHA1;
            Ok(pbkdf2::verify(algorithm, iterations, salt.as_bytes(), password, &key).is_ok())
        }
        Hash::Digest { algorithm, digest, salt } => {
            Ok(is_equal(&digest_of(algorithm, password, &salt), &digest))
        }
        // Digests are compared, so that the time does not tell the length of the password.
        Hash::Plain(text) => {
            let actual = digest_of(Algorithm::Sha256, password, &[]);
            let expected = digest_of(Algorithm::Sha256, text.as_bytes(), &[]);
            Ok(is_equal(&actual, &expected))
        }
    }
}

fn digest_of(algorithm: Algorithm, password: &[u8], salt: &[u8]) -> Vec<u8> {
    let mut context = digest::Context::new(match algorithm {
        Algorithm::Md5 => return md5_crypt::md5(&[password, salt]).to_vec(),
        Algorithm::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Algorithm::Sha256 => &digest::SHA256,
        Algorithm::Sha512 => &digest::SHA512,
    });
    context.update(password);
    context.update(salt);
    context.finish().as_ref().to_vec()
}

/// Distinguishes a wrong password from a damaged hash. The libraries report both as errors.
fn password_matched(result: Result<(), sha_crypt::password_hash::Error>) -> Result<bool, BadHash> {
    match result {
        Ok(()) => Ok(true),
        Err(sha_crypt::password_hash::Error::PasswordInvalid) => Ok(false),
        Err(_) => Err(BadHash::Damaged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Created by crypt(3) of libxcrypt, except for the last one, which is from the tests of
    /// Argon2's reference implementation.
    const HASHES: [(&str, &str); 5] = [
        ("secret", "$y$j9T$saltsaltsaltsalt$.Zt5W26jjocuW0wIHGgB6AJelofw6GEpOypHGyow2y5"),
        (
            "secret",
            "$6$saltstring$AIsRs/Ee56G/tC8MEHhvReZTfx8u3rXXMl6eYrjCG9ibix19DxoMBLogdTET5Ukw9Sf7eZTITsuk0Ry5qulYz.",
        ),
        ("secret", "$5$saltstring$C3o4O1TC6aRHF4FI.QSZMXtHbaj2gSXr4sUc/3NcUi."),
        ("secret", "$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a"),
        (
            "password",
            "$argon2id$v=19$m=65536,t=2,p=1$c29tZXNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc",
        ),
    ];

    #[test]
    #[ignore = "slow"]
    fn each_type_of_hash_accepts_only_its_password() {
        for (password, hash) in HASHES {
            assert_eq!(is_right(password.as_bytes(), hash), Ok(true), "{hash}");
            for wrong in ["", "Secret", "secret "] {
                assert_eq!(is_right(wrong.as_bytes(), hash), Ok(false), "{hash} {wrong:?}");
            }
            let half = &hash[..hash.len() / 2];
            assert_ne!(is_right(password.as_bytes(), half), Ok(true), "{half}");
        }
    }

    /// Created by `doveadm pw -p secret` of Dovecot 2.3.
    const OF_DOVECOT: [&str; 19] = [
        "{MD5-CRYPT}$1$OHi4erH4$rbMpKR.QI6dByNVK7tJow1",
        "{MD5}$1$6E/ByD.i$sHDbUn8FT6auBt5.gFdsJ/",
        "{SHA256-CRYPT}$5$rounds=1000$D3HcXnYGEckN0rzx$2im1rsrEAlORzcR8lAcLvJbfL4sc6/5bFnS2r8doG79",
        "{SHA512-CRYPT}$6$/Nxh/r3Qz9mdxvwO$CyfBgxKDH7wck5yt039r767uZCL7m8DShEcVBfBEansbR6sOzRIGEerhayuCkHDbPNNDXi1YJBO9YdLjfVJjc.",
        "{BLF-CRYPT}$2y$05$SOI2v5uqXqTaDcOMTEjqF.yWAhorRPxZVxf5mQu.igpydwT7Wgjoy",
        "{CRYPT}$2y$05$pnEsRMoVHPyLyQAVTTWQjupRYdRyuslHJ22KakhcwqdFtrz4mVl02",
        "{ARGON2I}$argon2i$v=19$m=32768,t=4,p=1$17jSeT9YV3wIYsYHAfZQCw$SSirC3oR0JgGOEmEJb3f2EbwnJx31tK+elUjDyTH3cU",
        "{ARGON2ID}$argon2id$v=19$m=65536,t=3,p=1$ffG5+wNFPYPVMlEF1W6duw$zAxSI/J19caumJ9lLYo12SzLprTHiDRfswGKGmZfG0I",
        "{PBKDF2}$1$NURQTQZNEh9oqa/3$5000$975d6186d6173bde686bee8ce1d7910a14cfb4b9",
        "{SSHA}VsaKD7+4jp6oIsGglETLAoDQo7twb/lS",
        "{SSHA256.HEX}7282bc5cccfdfa99d0b66b2d6610addb78c8c2f6788572b19eb1fc53ee36cbff5a79924b",
        "{SSHA512}PbSXTToSbF83eLuCTUcok+7xIn2Q1bXqJvgEZGfqpx4gMjj7aS++7TwbuZXaAFddnLr2/BG5HszAXi1lhZRsllpZq4w=",
        "{SMD5}NOUMMdcU7AERsvQMBaoezrqspvQ=",
        "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",
        "{SHA256}K7gNU3sdo+OL0wNhqoVWhr3g6s1xYv72ol/pe/Unols=",
        "{SHA512}vSsar3708Jvp9Szi2NWZZ02Bqp1qRCFpbcTZPdBhnWgs5WtNZKnvCXdhztmeD2cmW192CF5bDufKRpayrW/isg==",
        "{PLAIN-MD5}5ebe2294ecd0e0f08eab7690d2a6ee69",
        "{LDAP-MD5}Xr4ilOzQ4PCOq3aQ0qbuaQ==",
        "{PLAIN}secret",
    ];

    #[test]
    #[ignore = "slow"]
    fn hashes_of_dovecot_accept_only_their_password() {
        for hash in OF_DOVECOT {
            assert_eq!(is_right(b"secret", hash), Ok(true), "{hash}");
            assert_eq!(is_right(b"secreT", hash), Ok(false), "{hash}");
        }
        let long = "$1$XPMP7r3r$ZyGpu7f5Q30GKtHLkB0.G.";
        assert_eq!(is_right(&[b'x'; 37], long), Ok(true));
    }

    #[test]
    fn invalid_hashes_accept_no_password() {
        for hash in ["", "x", "secret", "$7$", "{CRYPT}saHW9GdxihkGQ", "{NTLM}00"] {
            assert_eq!(is_right(b"secret", hash), Err(BadHash::Unknown), "{hash:?}");
        }
        for hash in ["*", "!", "!$5$saltstring$C3o4O1TC6aRHF4FI.QSZMXtHbaj2gSXr4sUc/3NcUi."] {
            assert_eq!(is_right(b"secret", hash), Err(BadHash::Locked), "{hash:?}");
        }
    }
}
