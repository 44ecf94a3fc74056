//! Signs with RSA keys that DKIM allows (RFC 8301 §3.2), but that are too short for ring.
//!
//! The running time of the `rsa` crate depends on the private key (RUSTSEC-2023-0071), and senders
//! can time their mail. So that crate only reads the key, and `crypto-bigint` computes signatures in
//! constant time. Without the Chinese remainder theorem, a faulty signature reveals no prime either.

use std::ops::Range;

use crypto_bigint::{
    Odd, U1024, U2048,
    modular::{FixedMontyForm, FixedMontyParams},
};
use ring::digest::{SHA256, digest};
use rsa::{
    RsaPrivateKey,
    pkcs8::DecodePrivateKey as _,
    traits::{PrivateKeyParts as _, PublicKeyParts as _},
};
use zeroize::Zeroizing;

pub(super) const BITS: Range<usize> = 1024..2048;

/// The beginning of the `DigestInfo` for SHA-256 (RFC 8017 §9.2).
const SHA256_PREFIX: [u8; 19] = [
    0x30, 0x31, 0x30, 0x0d, 0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x01, 0x05,
    0x00, 0x04, 0x20,
];

pub(super) struct ShortRsaKey {
    modulus: Odd<U2048>,
    modulus_bytes: usize,
    private_exponent: Zeroizing<U2048>,
}

impl ShortRsaKey {
    /// Returns `None` unless this is a consistent key with a length in [`BITS`].
    pub(super) fn from_pkcs8(der: &[u8]) -> Option<Self> {
        let key = RsaPrivateKey::from_pkcs8_der(der).ok()?;
        if !BITS.contains(&key.n().bits()) || key.d() >= key.n() {
            return None;
        }
        let private_exponent = Zeroizing::new(key.d().to_bytes_be());
        Some(Self {
            modulus: number(&key.n().to_bytes_be()).to_odd().into_option()?,
            modulus_bytes: key.size(),
            private_exponent: Zeroizing::new(number(&private_exponent)),
        })
    }

    /// Signs with RSASSA-PKCS1-v1_5 and SHA-256 (RFC 8017 §8.2.1).
    pub(super) fn sign(&self, text: &[u8]) -> Vec<u8> {
        let hash = digest(&SHA256, text);
        let ending = [&[0][..], &SHA256_PREFIX, hash.as_ref()].concat();
        let mut padded = vec![0, 1];
        padded.resize(self.modulus_bytes - ending.len(), 0xff);
        padded.extend(ending);
        // Nearly all short keys have 1,024 bits, and half the width takes an eighth of the time.
        let signature = if self.modulus_bytes == U1024::BYTES {
            self.power::<{ U1024::LIMBS }>(&number(&padded))
        } else {
            self.power::<{ U2048::LIMBS }>(&number(&padded))
        };
        signature.to_be_bytes()[U2048::BYTES - self.modulus_bytes..].to_vec()
    }

    fn power<const LIMBS: usize>(&self, base: &U2048) -> U2048 {
        // The time of this step depends only on the modulus, which is public.
        let modulus = FixedMontyParams::<LIMBS>::new_vartime(self.modulus.resize::<LIMBS>());
        let exponent = Zeroizing::new(self.private_exponent.resize::<LIMBS>());
        FixedMontyForm::new(&base.resize::<LIMBS>(), &modulus).pow(&*exponent).retrieve().resize()
    }
}

/// Reads a big-endian number of at most 2,048 bits.
fn number(bytes: &[u8]) -> U2048 {
    U2048::from_be_slice_truncated(bytes, U2048::BITS)
}
