//! Hashes the body of a message while it arrives, without occupying the async threads for long.

use ppsw_sender_auth::Hashes;
use ppsw_sys::blocking;

/// Longer chunks are hashed on a blocking thread. An SMTP session reads less than this at a time.
const LONG_CHUNK_BYTES: usize = 128 * 1024;

/// The hashes of a body that is arriving.
pub struct BodyHashes {
    /// `None` if no hash is needed.
    hashes: Option<ppsw_sender_auth::BodyHashes>,
}

impl BodyHashes {
    /// Computes the hashes that the signatures in a header need.
    pub fn for_header(header: &[u8]) -> Self {
        let hashes = ppsw_sender_auth::BodyHashes::for_header(header);
        Self { hashes: if hashes.is_empty() { None } else { Some(hashes) } }
    }

    /// Computes the hash that our own signatures have.
    pub(crate) fn for_signing() -> Self {
        Self { hashes: Some(ppsw_sender_auth::BodyHashes::for_signing()) }
    }

    /// Takes the next bytes of the body.
    pub async fn add(&mut self, bytes: &[u8]) {
        let Some(hashes) = &mut self.hashes else { return };
        if bytes.len() <= LONG_CHUNK_BYTES {
            return hashes.add(bytes);
        }

        // The hash state moves to a blocking thread, and is put back afterwards.
        let Some(mut hashes) = self.hashes.take() else { return };
        let bytes = bytes.to_vec();
        let hashing = Box::pin(blocking::run(move || {
            hashes.add(&bytes);
            hashes
        }));
        self.hashes = Some(hashing.await);
    }

    pub fn finish(self) -> Hashes {
        self.hashes.map(ppsw_sender_auth::BodyHashes::finish).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn much_text_at_once_is_hashed_elsewhere() {
        // With its only blocking thread occupied, work that goes there cannot end at once.
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let (empty_lines, mut hashes) = (b"\r\n".repeat(30_000), BodyHashes::for_signing());
            let (release, occupied) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || occupied.recv());
            for _ in 0..2 {
                assert!(hashes.add(&empty_lines).now_or_never().is_some());
            }
            let last = b"x\r\n".repeat(LONG_CHUNK_BYTES);
            let mut adding = Box::pin(hashes.add(&last));
            assert!((&mut adding).now_or_never().is_none());
            drop(release);
            adding.await;
            let mut whole = ppsw_sender_auth::BodyHashes::for_signing();
            whole.add(&[&empty_lines[..], &empty_lines, &last].concat());
            assert_eq!(format!("{:?}", hashes.finish()), format!("{:?}", whole.finish()));
        });
    }
}
