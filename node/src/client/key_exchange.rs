//! Key exchange on the curve P-521, which ring does not have. In TLS 1.2, a server may use a
//! certificate only if the client offers the curve of its key (RFC 8422 §5.1).

use p521::{PublicKey, SecretKey, elliptic_curve::sec1::ToSec1Point as _};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::{
    Error, NamedGroup, PeerMisbehaved,
    crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup},
};
use zeroize::Zeroizing;

/// First byte of an uncompressed point, the only form that TLS allows (RFC 8446 §4.2.8.2).
const UNCOMPRESSED: u8 = 4;

#[derive(Debug)]
pub(super) struct P521;

struct Exchange {
    secret: SecretKey,
    public: Vec<u8>,
}

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut bytes = Zeroizing::new([0; 66]);
        SystemRandom::new().fill(&mut *bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        // Of the numbers with 521 bits, only one in 2^260 is not a valid key.
        bytes[0] &= 1;
        let secret = SecretKey::from_slice(&*bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        let public = secret.public_key().to_sec1_point(false).as_bytes().to_vec();
        Ok(Box::new(Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let key = PublicKey::from_sec1_bytes(peer).ok();
        let key = key.filter(|_| peer.first() == Some(&UNCOMPRESSED));
        let shared = self.secret.diffie_hellman(&key.ok_or(PeerMisbehaved::InvalidKeyShare)?);
        Ok(SharedSecret::from(&shared.raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_agree_and_refuse_points_off_the_curve() {
        let (ours, theirs) = (P521.start().unwrap(), P521.start().unwrap());
        let (our_key, mut their_key) = (ours.pub_key().to_vec(), theirs.pub_key().to_vec());
        let secrets = [ours.complete(&their_key).unwrap(), theirs.complete(&our_key).unwrap()];
        assert_eq!(secrets[0].secret_bytes(), secrets[1].secret_bytes());
        their_key[70] ^= 1;
        for wrong in [&their_key[..], &[], &[0], &our_key[..67]] {
            assert!(P521.start().unwrap().complete(wrong).is_err());
        }
    }
}
