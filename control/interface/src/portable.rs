//! Decides whether nodes of every release can use a key.
//!
//! AWS-LC accepts more kinds of keys than ring, which releases up to 0.4.0 use. Given such a key,
//! an older node would lose the stored certificate, or all of its DKIM keys.

use x509_parser::{public_key::PublicKey, x509::SubjectPublicKeyInfo};

/// The lengths of an RSA modulus in bytes.
const MODULUS_BYTES: [usize; 3] = [256, 384, 512];
const EXPONENT_MIN: u64 = 65_537;
const CURVE_BITS: [usize; 2] = [256, 384];

/// Whether every release can sign with this key's private half. DKIM also allows shorter RSA keys.
pub fn is_portable(key: &SubjectPublicKeyInfo<'_>) -> bool {
    match key.parsed() {
        Ok(PublicKey::RSA(key)) => {
            let modulus = key.modulus.strip_prefix(&[0]).unwrap_or(key.modulus);
            MODULUS_BYTES.contains(&modulus.len())
                && key.try_exponent().is_ok_and(|exponent| exponent >= EXPONENT_MIN)
        }
        Ok(PublicKey::EC(point)) => CURVE_BITS.contains(&point.key_size()),
        // Ed25519, or a kind that the provider refuses.
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PublicKeyData as _};
    use rsa::{BoxedUint, pkcs8::EncodePublicKey as _};
    use x509_parser::prelude::FromDer as _;

    use super::*;

    fn accepts(der: &[u8]) -> bool {
        is_portable(&SubjectPublicKeyInfo::from_der(der).unwrap().1)
    }

    #[test]
    fn rsa_keys_need_a_usual_length_and_exponent() {
        for (bits, exponent, expected) in [
            (2048, 65_537_u32, true),
            (4096, 65_537, true),
            (2048, 3, false),
            (2560, 65_537, false),
        ] {
            let key = rsa::PublicKey::new(BoxedUint::max(bits), exponent.into()).unwrap();
            let der = key.to_public_key_der().unwrap();
            assert_eq!(accepts(der.as_bytes()), expected, "{bits} {exponent}");
        }
    }

    #[test]
    fn p521_is_the_only_curve_that_is_refused() {
        for (algorithm, expected) in [
            (&rcgen::PKCS_ECDSA_P256_SHA256, true),
            (&rcgen::PKCS_ECDSA_P384_SHA384, true),
            (&rcgen::PKCS_ED25519, true),
            (&rcgen::PKCS_ECDSA_P521_SHA512, false),
        ] {
            let der = KeyPair::generate_for(algorithm).unwrap().subject_public_key_info();
            assert_eq!(accepts(&der), expected, "{algorithm:?}");
        }
    }
}
