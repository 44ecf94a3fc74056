//! The groups for key exchange that this node offers to other servers.

use aws_lc_rs::agreement::{self, ECDH_P521, PrivateKey, PublicKey, UnparsedPublicKey};
use rustls::{
    Error, NamedGroup, PeerMisbehaved,
    client::{KeyShareSelection, KeyShareSelector},
    crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup, aws_lc_rs::kx_group},
};

/// First byte of an uncompressed point, the only form that TLS allows (RFC 8446 §4.2.8.2).
const UNCOMPRESSED: u8 = 4;

/// Returns the groups in the order of our preference.
pub(super) fn groups() -> Vec<&'static dyn SupportedKxGroup> {
    vec![
        kx_group::X25519,
        kx_group::X25519MLKEM768,
        kx_group::SECP256R1,
        kx_group::SECP384R1,
        &P521,
    ]
}

/// Sends a key only for the group that the server chose last time, or else for the first. With a
/// post-quantum key, the `ClientHello` would fill two packets, which some firewalls drop.
#[derive(Debug)]
pub(super) struct OneKeyShare;

impl KeyShareSelector for OneKeyShare {
    fn select_key_shares(
        &self,
        hint: Option<usize>,
        _: &[&'static dyn SupportedKxGroup],
    ) -> KeyShareSelection {
        KeyShareSelection::new().with(hint.unwrap_or(0))
    }
}

/// The curve P-521, which rustls does not have. In TLS 1.2, a server may use a certificate only if
/// the client offers the curve of its key (RFC 8422 §5.1).
#[derive(Debug)]
struct P521;

struct Exchange {
    secret: PrivateKey,
    public: PublicKey,
}

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = PrivateKey::generate(&ECDH_P521).map_err(|_| Error::FailedToGetRandomBytes)?;
        let public = secret.compute_public_key().map_err(|_| Error::FailedToGetRandomBytes)?;
        Ok(Box::new(Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let invalid = Error::from(PeerMisbehaved::InvalidKeyShare);
        if peer.first() != Some(&UNCOMPRESSED) {
            return Err(invalid);
        }
        let peer = UnparsedPublicKey::new(&ECDH_P521, peer);
        agreement::agree(&self.secret, peer, invalid, |shared| Ok(SharedSecret::from(shared)))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_message_of_https_fits_into_one_packet() {
        let config = super::super::tls::https_config(rustls::RootCertStore::empty());
        let name = "mta-sts.example.org".try_into().unwrap();
        let mut client = rustls::ClientConnection::new(config, name).unwrap();
        let bytes = client.write_tls(&mut Vec::new()).unwrap();
        assert!((100..600).contains(&bytes), "{bytes}");
    }

    #[test]
    fn first_message_of_a_delivery_fits_into_one_packet() {
        let name = "mx.example.org".try_into().unwrap();
        let mut client =
            rustls::ClientConnection::new(super::super::tls::unverified_config(), name).unwrap();
        let bytes = client.write_tls(&mut Vec::new()).unwrap();
        assert!((100..600).contains(&bytes), "{bytes}");
    }

    #[test]
    fn both_ends_agree_and_refuse_points_off_the_curve() {
        let ours = P521.start().unwrap();
        let theirs = P521.start().unwrap();
        let our_key = ours.pub_key().to_vec();
        let mut their_key = theirs.pub_key().to_vec();
        let secrets = [ours.complete(&their_key).unwrap(), theirs.complete(&our_key).unwrap()];
        assert_eq!(secrets[0].secret_bytes(), secrets[1].secret_bytes());
        their_key[70] ^= 1;
        for wrong in [&their_key[..], &[], &[0], &our_key[..67]] {
            assert!(P521.start().unwrap().complete(wrong).is_err());
        }
    }
}
