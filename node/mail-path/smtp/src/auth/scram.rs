//! SCRAM-SHA-256 (RFC 5802, RFC 7677): the client proves that it knows the password without sending
//! it, and the server proves that it knows the user.
//!
//! 1. The client sends its user name and a nonce ([`ClientFirst`]).
//! 2. The server extends the nonce, and sends it with the user's salt and iteration count.
//! 3. The client sends its proof: its key, masked with an HMAC of the exchange.
//! 4. [`Challenged::check`] unmasks the key, compares its hash, and returns the server's signature.
//!
//! An unknown user gets a made-up *decoy* salt, so that the challenge does not reveal who exists.

use std::num::NonZeroU32;

use aws_lc_rs::{
    digest::{SHA256, digest},
    hmac::{self, HMAC_SHA256},
    pbkdf2,
    rand::{SecureRandom as _, SystemRandom},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_policy::{Decoy, passwords::Hash};

/// Name of the mechanism.
pub(crate) const NAME: &str = "SCRAM-SHA-256";

/// Iterations and salt length of unknown users if no real user can be imitated: the usual ones.
const DEFAULT_ITERATIONS: u32 = 4_096;
const DEFAULT_SALT_BYTES: usize = 16;

const KEY_BYTES: usize = 32;
const SERVER_NONCE_BYTES: usize = 18;

/// The keys of a user in the password table: enough to check a proof, but not to make one.
#[derive(Clone)]
pub(crate) struct StoredKeys {
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

impl StoredKeys {
    /// Reads `{SCRAM-SHA-256}ITERATIONS,SALT,STORED KEY,SERVER KEY`.
    pub(crate) fn parse(hash: &str) -> Option<Self> {
        let Ok(Hash::Scram { iterations, salt, stored_key, server_key }) = Hash::parse(hash) else {
            return None;
        };
        Some(Self { iterations, salt, stored_key, server_key })
    }

    /// Makes up the keys of a user who does not exist, is locked, or has another type of hash.
    fn from_decoy(decoy: &Decoy) -> Self {
        // `decoy.model` is a real user's hash, whose iteration count and salt length are copied.
        let model = Self::parse(&decoy.model).map(|model| (model.iterations, model.salt.len()));
        let (iterations, salt_length) = model.unwrap_or((DEFAULT_ITERATIONS, DEFAULT_SALT_BYTES));
        // The salt is derived from the seed, so that a repeated attempt sees the same one.
        let blocks =
            (0..salt_length.div_ceil(KEY_BYTES)).map(|n| hmac_sha256(&decoy.seed, &n.to_string()));
        let salt = blocks.flat_map(|block| block.as_ref().to_vec()).take(salt_length).collect();
        // No proof fits these keys.
        Self { iterations, salt, stored_key: vec![0; KEY_BYTES], server_key: vec![0; KEY_BYTES] }
    }

    /// Whether a password that came in clear is the user's.
    pub(crate) fn is_right(&self, password: &[u8]) -> bool {
        let Some(iterations) = NonZeroU32::new(self.iterations) else { return false };
        let mut salted = [0; KEY_BYTES];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &self.salt, password, &mut salted);
        let client_key = hmac_sha256(&salted, "Client Key");
        is_equal(digest(&SHA256, client_key.as_ref()).as_ref(), &self.stored_key)
    }
}

/// The first message of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientFirst {
    pub(crate) user: String,
    /// The `gs2-header`: the channel binding flag and the authorisation identity.
    header: String,
    /// The `client-first-message-bare`: everything after the header.
    bare: String,
    nonce: String,
}

impl ClientFirst {
    pub(crate) fn parse(message: &[u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        let (binding, rest) = message.split_once(',')?;
        let (identity, bare) = rest.split_once(',')?;
        let mut fields = bare.split(',');
        let user = unescape(fields.next()?.strip_prefix("n=")?)?;
        let nonce = fields.next()?.strip_prefix("r=")?.to_owned();

        // Nobody may act for another user. Channel binding is not offered.
        let acts_for_self = identity.is_empty() || unescape(identity.strip_prefix("a=")?)? == user;
        if !matches!(binding, "n" | "y") || !acts_for_self || nonce.is_empty() {
            return None;
        }
        let header = format!("{binding},{identity},");
        Some(Self { user, header, bare: bare.to_owned(), nonce })
    }

    /// Returns the state in which the client's proof is expected, and the challenge to send.
    /// `hash` is the user's entry in the password table.
    pub(crate) fn challenge(
        self,
        hash: Option<String>,
        decoy: &Decoy,
    ) -> Option<(Challenged, String)> {
        let mut nonce = [0; SERVER_NONCE_BYTES];
        SystemRandom::new().fill(&mut nonce).ok()?;
        Some(self.challenge_with(hash, decoy, &STANDARD.encode(nonce)))
    }

    fn challenge_with(
        self,
        hash: Option<String>,
        decoy: &Decoy,
        server_nonce: &str,
    ) -> (Challenged, String) {
        // Decoy keys are made for real users too, so that timing does not reveal who exists.
        let decoy_keys = StoredKeys::from_decoy(decoy);
        let stored = hash.as_deref().and_then(StoredKeys::parse).unwrap_or(decoy_keys);
        let nonce = format!("{}{server_nonce}", self.nonce);
        let salt = STANDARD.encode(&stored.salt);
        let text = format!("r={nonce},s={salt},i={}", stored.iterations);
        let transcript = format!("{},{text}", self.bare);
        let header = STANDARD.encode(self.header);
        (Challenged { user: self.user, hash, stored, nonce, header, transcript }, text)
    }
}

/// A client that has to prove that it knows the password.
pub(crate) struct Challenged {
    pub(crate) user: String,
    /// The user's password hash at the time of the challenge, by which a later change is noticed.
    pub(crate) hash: Option<String>,
    stored: StoredKeys,
    /// The client's nonce followed by ours. The client must repeat it with its proof.
    nonce: String,
    /// The client's `gs2-header` in base64, which it must repeat as well.
    header: String,
    /// The first message of each side, which together begin the `AuthMessage`.
    transcript: String,
}

impl std::fmt::Debug for Challenged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Challenged").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Challenged {
    /// Checks the proof. Returns the last message, with which the server proves that it knows the
    /// user.
    pub(crate) fn check(&self, message: &[u8]) -> Option<String> {
        let message = str::from_utf8(message).ok()?;
        let (without_proof, proof) = message.rsplit_once(",p=")?;
        let mut fields = without_proof.split(',');
        let header = fields.next()?.strip_prefix("c=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        let proof = STANDARD.decode(proof).ok().filter(|proof| proof.len() == KEY_BYTES)?;
        if header != self.header || nonce != self.nonce {
            return None;
        }

        let auth_message = format!("{},{without_proof}", self.transcript);
        let client_signature = hmac_sha256(&self.stored.stored_key, &auth_message);
        let client_key: Vec<u8> =
            proof.iter().zip(client_signature.as_ref()).map(|(a, b)| a ^ b).collect();
        if !is_equal(digest(&SHA256, &client_key).as_ref(), &self.stored.stored_key) {
            return None;
        }

        let server_signature = hmac_sha256(&self.stored.server_key, &auth_message);
        Some(format!("v={}", STANDARD.encode(server_signature)))
    }
}

fn hmac_sha256(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(HMAC_SHA256, key), text.as_bytes())
}

/// Compares in constant time.
pub(super) fn is_equal(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

/// Decodes a name (RFC 5802 §5.1). Each `=` begins an escape.
fn unescape(name: &str) -> Option<String> {
    let mut parts = name.split('=');
    let mut out = parts.next()?.to_owned();
    for part in parts {
        let (decoded, rest) = match part.split_at_checked(2)? {
            ("2C", rest) => (',', rest),
            ("3D", rest) => ('=', rest),
            _ => return None,
        };
        out.push(decoded);
        out.push_str(rest);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 7677 §3: user `user`, password `pencil`.
    const FIRST: &[u8] = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const CHALLENGE: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const ANSWER: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    /// Makes the hash as `doveadm pw` does.
    fn hash(password: &[u8]) -> String {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let (mut salted, iterations) = ([0; KEY_BYTES], NonZeroU32::new(4_096).unwrap());
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password, &mut salted);
        let stored = digest(&SHA256, hmac_sha256(&salted, "Client Key").as_ref());
        let encoded = [&salt, stored.as_ref(), hmac_sha256(&salted, "Server Key").as_ref()]
            .map(|bytes| STANDARD.encode(bytes));
        format!("{{{NAME}}}4096,{}", encoded.join(","))
    }

    #[test]
    fn example_of_the_standard_is_accepted() {
        let first = ClientFirst::parse(FIRST).unwrap();
        assert_eq!(first.user, "user");
        let (challenged, text) =
            first.clone().challenge_with(Some(hash(b"pencil")), &Decoy::default(), NONCE);
        assert_eq!(text, CHALLENGE);
        assert_eq!(challenged.check(LAST.as_bytes()).as_deref(), Some(ANSWER));
        for wrong in [
            LAST.replace("biws", "eSws"),
            LAST.replace("k0,", "k1,"),
            LAST.replace("dHzb", "dHzc"),
            String::new(),
        ] {
            assert_eq!(challenged.check(wrong.as_bytes()), None, "{wrong}");
        }
        for other in [Some(hash(b"pencils")), Some("{SCRAM-SHA-256}x".to_owned()), None] {
            let (challenged, text) = first.clone().challenge_with(other, &Decoy::default(), NONCE);
            assert!(text.starts_with("r=rOpr") && text.ends_with(",i=4096"), "{text}");
            assert_eq!(challenged.check(LAST.as_bytes()), None);
        }
    }

    #[test]
    fn unknown_user_looks_like_a_real_one() {
        let salt = STANDARD.encode([1; 40]);
        let model = hash(b"x").replace("4096,W22ZaJ0SNY7soEsUEjb6gQ==", &format!("9000,{salt}"));
        let of = |seed| StoredKeys::from_decoy(&Decoy { seed: vec![seed], model: model.clone() });
        assert_eq!((of(1).iterations, of(1).salt.len()), (9_000, 40));
        assert!(of(1).salt == of(1).salt && of(1).salt != of(2).salt && of(1).salt != [1; 40]);
    }

    #[test]
    fn hash_also_checks_passwords() {
        let stored = StoredKeys::parse(&hash(b"pencil")).unwrap();
        assert!(stored.is_right(b"pencil") && !stored.is_right(b"pencils"));
        let good = hash(b"x");
        for wrong in ["4096", &good[..good.len() - 9], &good.replace("4096", "0"), "$6$a$b"] {
            assert!(StoredKeys::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn only_valid_first_messages_are_accepted() {
        let user = |text: &str| ClientFirst::parse(text.as_bytes()).map(|first| first.user);
        assert_eq!(user("y,a=a=2Cb=3D,n=a=2Cb=3D,r=x").as_deref(), Some("a,b="));
        for wrong in [
            "",
            "n,,",
            "n,,n=a",
            "n,,n=a,r=",
            "n,,r=x,n=a",
            "p=tls-unique,,n=a,r=x",
            "n,a=b,n=a,r=x",
            "n,,n=a=2,r=x",
            "n,,m=x,n=a,r=x",
        ] {
            assert_eq!(user(wrong), None, "{wrong}");
        }
    }
}
