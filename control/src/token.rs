//! Join tokens of the form `ppsw1-FINGERPRINT-SECRET-ADDRESS:PORT`.
//!
//! With the fingerprint, a joining machine can check the cluster before it sends the secret. The
//! control group stores only a hash of the secret.

use std::{
    io::{self, Read},
    net::SocketAddr,
    path::Path,
};

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use crate::files;

/// Maximum size of a file with a token, which has fewer than 200 characters.
const FILE_BYTES_MAX: u64 = 4_096;

/// Length of the random secret.
const SECRET_BYTES: usize = 20;

/// Length of a fingerprint, which is a SHA-256.
const FINGERPRINT_BYTES: usize = 32;

/// How much of a token's hash forms its id.
const ID_BYTES: usize = 4;

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// SHA-256 of the CA's certificate, in hexadecimal.
    pub fingerprint: String,
    /// The random secret, in hexadecimal.
    pub secret: String,
    /// The control address of a node. The tokens of older versions have none.
    pub peer: Option<SocketAddr>,
}

/// The text is not a valid token.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a token of the form ppsw1-<64 hex digits>-<40 hex digits>[-ADDRESS:PORT] as `ppswctl token create` prints it: {0}"
)]
pub struct TokenError(&'static str);

impl Token {
    /// Creates a token with a new secret, for the cluster with this CA.
    #[must_use]
    pub fn new(fingerprint: &str) -> Self {
        let secret: [u8; SECRET_BYTES] = rand::random();
        Self { fingerprint: fingerprint.to_owned(), secret: HEXLOWER.encode(&secret), peer: None }
    }

    /// Parses a token. Surrounding white space is ignored.
    ///
    /// # Errors
    /// Which part of the text is wrong.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let parts: Vec<&str> = text.trim().splitn(4, '-').collect();
        let ["ppsw1", fingerprint, secret, ref rest @ ..] = parts[..] else {
            return Err(TokenError("it does not have three parts"));
        };
        let peer = rest.first().copied().map(parse_peer).transpose()?;
        if !is_hex(fingerprint, FINGERPRINT_BYTES) {
            return Err(TokenError("its second part is not 64 hex digits"));
        }
        if !is_hex(secret, SECRET_BYTES) {
            return Err(TokenError("its third part is not 40 hex digits"));
        }
        Ok(Self { fingerprint: fingerprint.to_owned(), secret: secret.to_owned(), peer })
    }

    /// Whether the token belongs to the cluster with these CA certificates (PEM).
    #[must_use]
    pub fn is_of(&self, ca: &str) -> bool {
        crate::pki::has_fingerprint(ca, &self.fingerprint)
    }

    /// Returns the text of the token.
    #[must_use]
    pub fn to_line(&self) -> String {
        // An IPv6 address gets no brackets, because shells would expand them.
        let peer = self.peer.map(|peer| format!("-{}:{}", peer.ip(), peer.port()));
        format!("ppsw1-{}-{}{}", self.fingerprint, self.secret, peer.unwrap_or_default())
    }
}

/// Returns the text of a file with a token, without surrounding white space. The path `-` stands
/// for standard input.
///
/// # Errors
/// If the file cannot be read, is too long or is empty. The error never quotes the content.
pub fn read_file(path: &Path) -> io::Result<String> {
    if path == Path::new("-") {
        return read_from(io::stdin().lock(), "standard input");
    }
    if path.to_str().is_some_and(|text| Token::parse(text).is_ok()) {
        let why = "expected the path of a file, found the token itself";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let (file, _) = files::open(path)?;
    read_from(file, &path.display().to_string())
}

/// Reads to the end, because the length of a pipe is not known beforehand.
fn read_from(input: impl Read, name: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    let read = input.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(not_a_token(name, &format!("more than {FILE_BYTES_MAX} bytes")));
    }
    let text = decode(&bytes);
    let text = text.trim_start_matches('\u{feff}').trim();
    if text.is_empty() {
        return Err(not_a_token(name, "nothing"));
    }
    Ok(text.to_owned())
}

/// Decodes UTF-8, or the UTF-16 that PowerShell writes. [`Token::parse`] refuses damaged text.
fn decode(bytes: &[u8]) -> String {
    let Some(utf16) = bytes.strip_prefix(b"\xff\xfe") else {
        return String::from_utf8_lossy(bytes).into_owned();
    };
    let (units, _) = utf16.as_chunks();
    String::from_utf16_lossy(&Vec::from_iter(units.iter().copied().map(u16::from_le_bytes)))
}

fn not_a_token(name: &str, found: &str) -> io::Error {
    let text = format!(
        "{name}: expected a join token, found {found}; `ppswctl token create` prints a token"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Whether a text encodes this many bytes in lower-case hexadecimal.
fn is_hex(text: &str, bytes: usize) -> bool {
    text.len() == 2 * bytes && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

fn parse_peer(text: &str) -> Result<SocketAddr, TokenError> {
    let parts = text.rsplit_once(':');
    let peer =
        parts.and_then(|(ip, port)| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?)));
    peer.ok_or(TokenError("its fourth part is not an address with a port"))
}

/// Returns the hash that the control group stores. A fast hash is safe for 160 random bits.
#[must_use]
pub fn hash(secret: &str) -> Vec<u8> {
    let mut digest = Sha256::new();
    digest.update(b"ppswitch join token 1\0");
    digest.update(secret.as_bytes());
    digest.finalize().to_vec()
}

/// Returns the id of a token, which is the beginning of its hash.
#[must_use]
pub fn id(hash: &[u8]) -> String {
    HEXLOWER.encode(hash.get(..ID_BYTES).unwrap_or(hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_can_be_parsed() {
        let token = Token::new(&"0f".repeat(32));
        let again = Token::parse(&format!(" {}\n", token.to_line())).unwrap();
        assert!(again == token);
        assert_ne!(hash(&token.secret), hash(&Token::new(&token.fingerprint).secret));
        assert_eq!(id(&hash(&token.secret)).len(), 8);
    }

    #[test]
    fn tokens_carry_an_address_that_needs_no_quoting() {
        for peer in ["192.0.2.1:2590", "[2001:db8::1]:2590"] {
            let token = Token { peer: peer.parse().ok(), ..Token::new(&"0f".repeat(32)) };
            assert!(Token::parse(&token.to_line()).unwrap() == token);
            assert!(token.peer.is_some() && !token.to_line().contains('['));
        }
    }

    #[test]
    fn file_is_read_as_people_save_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let line = Token::new(&"0f".repeat(32)).to_line();
        let windows = format!("\u{feff}{line}\r\n");
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in
            [line.as_bytes(), format!("{line}\n\n").as_bytes(), windows.as_bytes(), &utf16]
        {
            files::write(&path, content, files::Access::Secret).unwrap();
            assert_eq!(read_file(&path).unwrap(), line);
        }
    }

    #[test]
    fn endless_empty_and_missing_files_are_refused() {
        let error = |path: &str| read_file(Path::new(path)).unwrap_err().to_string();
        assert!(error("/dev/zero").contains("found more than 4096 bytes"));
        assert!(error("/dev/null").contains("/dev/null: expected a join token, found nothing"));
        assert!(error(&Token::new(&"0f".repeat(32)).to_line()).ends_with("the token itself"));
        assert!(error("/nowhere/token").contains("/nowhere/token"));
    }

    #[test]
    fn invalid_tokens_are_refused() {
        let good = Token::new(&"0f".repeat(32)).to_line();
        for bad in [
            String::new(),
            "ppsw1".to_owned(),
            good.replace("ppsw1", "ppsw2"),
            format!("{good}-"),
            format!("{good}0"),
            format!("{good}-192.0.2.1"),
            good.replace('-', "_"),
            good.to_uppercase(),
        ] {
            assert!(Token::parse(&bad).is_err(), "{bad}");
        }
    }
}
