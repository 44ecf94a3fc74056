//! Hashes the canonical forms of a body (RFC 6376 §3.4.3 and §3.4.4) while it arrives.
//!
//! Both forms drop the empty lines at the end of the body. Only the *relaxed* form also drops white
//! space at the end of each line, and reduces other white space to one space. Most text is
//! canonical already, so [`Hasher`] copies long stretches at once, and handles only the white space
//! and line ends between them byte by byte.

use aws_lc_rs::digest::{Context, Digest, SHA256};

use crate::header::{self, ARC_SIGNATURE, DKIM_SIGNATURE, Form, canonical_forms};

/// Input is canonicalized in blocks of this size, which bounds the memory.
const BLOCK_BYTES: usize = 8 * 1024;

/// [`is_relaxed`] checks this many bytes at once.
const RUN_BYTES: usize = 32;

/// The hashes of a body that is arriving.
///
/// There is at most one for each canonical form, however many signatures a message has, because a
/// signature that covers only a part of the body is never accepted.
pub struct BodyHashes(Vec<Hasher>);

/// The hashes of a complete body.
#[derive(Clone, Debug, Default)]
pub struct Hashes(Vec<Hash>);

/// The hash of one canonical form.
#[derive(Clone, Debug)]
pub(crate) struct Hash {
    form: Form,
    pub(crate) digest: Digest,
    /// The length of the canonical form.
    pub(crate) length: u64,
}

impl std::fmt::Debug for BodyHashes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|hasher| hasher.form)).finish()
    }
}

impl BodyHashes {
    /// Starts the hashes that the signatures and seals in a header need.
    #[must_use]
    pub fn for_header(header: &[u8]) -> Self {
        let mut hashers: Vec<Hasher> = Vec::new();
        for field in header::split(header) {
            if (field.has_name(DKIM_SIGNATURE) || field.has_name(ARC_SIGNATURE))
                && let Some((_, form)) = canonical_forms(&field.tags())
                && hashers.iter().all(|hasher| hasher.form != form)
            {
                hashers.push(Hasher::new(form));
            }
        }
        Self(hashers)
    }

    /// Starts the one hash that our own signatures and seals need.
    #[must_use]
    pub fn for_signing() -> Self {
        Self(vec![Hasher::new(Form::Relaxed)])
    }

    /// Tells whether there is nothing to compute.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the next bytes of the body. The time depends only on their number.
    pub fn add(&mut self, bytes: &[u8]) {
        let mut canonical = Vec::new();
        for hasher in &mut self.0 {
            for block in bytes.chunks(BLOCK_BYTES) {
                hasher.add(block, &mut canonical);
            }
        }
    }

    #[must_use]
    pub fn finish(self) -> Hashes {
        Hashes(self.0.into_iter().map(Hasher::finish).collect())
    }
}

impl Hashes {
    pub(crate) fn of(&self, form: Form) -> Option<&Hash> {
        self.0.iter().find(|hash| hash.form == form)
    }
}

/// A hash in progress.
#[derive(Clone)]
struct RunningHash {
    context: Context,
    length: u64,
}

impl RunningHash {
    fn add(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
        self.length += bytes.len() as u64;
    }
}

/// Hashes one canonical form.
///
/// Empty lines count only if text follows them. They are hashed at once nevertheless, and the state
/// before them is kept, so that millions of them never have to be hashed in one call.
struct Hasher {
    form: Form,
    /// The hash of everything so far, including the line ends after the last text.
    all: RunningHash,
    /// The hash without those line ends, which counts if the body ends here.
    up_to_last_text: RunningHash,
    /// White space has been read that counts only if text follows on its line.
    has_pending_space: bool,
    /// The last byte was a CR, which is text unless LF follows.
    has_pending_cr: bool,
}

impl Hasher {
    fn new(form: Form) -> Self {
        let all = RunningHash { context: Context::new(&SHA256), length: 0 };
        Self {
            form,
            up_to_last_text: all.clone(),
            all,
            has_pending_space: false,
            has_pending_cr: false,
        }
    }

    /// Hashes the next bytes. `canonical` is a scratch buffer for their canonical form.
    fn add(&mut self, bytes: &[u8], canonical: &mut Vec<u8>) {
        let text_end = self.canonicalize(bytes, canonical);
        let (text, line_ends) = canonical.split_at(text_end);
        if !text.is_empty() {
            self.all.add(text);
            self.up_to_last_text = self.all.clone();
        }
        self.all.add(line_ends);
    }

    /// Fills `canonical` with the canonical form of `bytes`. Returns the offset in it at which the
    /// text ends, and after which there are only line ends.
    fn canonicalize(&mut self, mut bytes: &[u8], canonical: &mut Vec<u8>) -> usize {
        canonical.clear();
        canonical.reserve(bytes.len() + 2);
        let mut text_end = 0;
        while let Some((&first, rest)) = bytes.split_first() {
            let after_cr = std::mem::take(&mut self.has_pending_cr);
            match first {
                b'\n' if after_cr => {
                    canonical.extend_from_slice(b"\r\n");
                    self.has_pending_space = false;
                    bytes = rest;
                }
                // The CR was text. `first` is not consumed, so the next round handles it.
                _ if after_cr => text_end = self.write_text(b"\r", canonical),
                b'\r' => {
                    self.has_pending_cr = true;
                    bytes = rest;
                }
                b' ' | b'\t' if self.form == Form::Relaxed => {
                    self.has_pending_space = true;
                    bytes = rest;
                }
                _ => {
                    let (text, after_text) =
                        bytes.split_at(canonical_prefix_length(bytes, self.form));
                    text_end = self.write_text(text, canonical);
                    bytes = after_text;
                }
            }
        }
        text_end
    }

    /// Appends text, and returns where it ends.
    fn write_text(&mut self, text: &[u8], canonical: &mut Vec<u8>) -> usize {
        if std::mem::take(&mut self.has_pending_space) {
            canonical.push(b' ');
        }
        canonical.extend_from_slice(text);
        canonical.len()
    }

    fn finish(mut self) -> Hash {
        if self.has_pending_cr {
            // A CR at the very end is text. Adding a line end makes `add` hash it as such.
            self.add(b"\r\n", &mut Vec::new());
        }
        let mut body = self.up_to_last_text;
        if body.length > 0 || self.form == Form::Simple {
            body.add(b"\r\n");
        }
        Hash { form: self.form, digest: body.context.finish(), length: body.length }
    }
}

/// Returns the length of the text at the start of `bytes` that is canonical already. It may span many
/// lines, but does not end in white space or a line end, whose fate depends on what follows.
///
/// For `one two\r\n`, the simple form gives 7. The relaxed form is checked only in whole runs of
/// [`RUN_BYTES`], so it gives 3: the first word always counts, which lets the caller advance.
fn canonical_prefix_length(bytes: &[u8], form: Form) -> usize {
    // A bare LF is text, but the search below would skip it like a line end.
    if bytes.starts_with(b"\n") {
        return 1;
    }
    let minimum = first_word_length(bytes, form);
    let canonical_length = match form {
        Form::Simple => bytes.len(),
        Form::Relaxed => relaxed_prefix_length(bytes),
    };

    // The prefix extends to the last byte that is neither white space nor a line end. If it ended
    // earlier, the caller would scan the same lines again, which takes quadratic time.
    let last_text = bytes[..canonical_length]
        .iter()
        .rposition(|byte| !matches!(byte, b' ' | b'\t' | b'\r' | b'\n'));
    let text_end = last_text.map_or(0, |last| last + 1);
    text_end.max(minimum)
}

/// Returns the number of bytes before the first one that `form` might change or drop.
fn first_word_length(bytes: &[u8], form: Form) -> usize {
    let end = match form {
        Form::Simple => memchr::memchr(b'\r', bytes),
        Form::Relaxed => memchr::memchr3(b'\r', b' ', b'\t', bytes),
    };
    end.unwrap_or(bytes.len())
}

/// Returns the length of the whole runs at the start of `bytes` that the relaxed form keeps.
fn relaxed_prefix_length(bytes: &[u8]) -> usize {
    let (runs, _) = bytes.as_chunks();
    let (shifted_runs, _) = bytes[1..].as_chunks();
    let relaxed = runs.iter().zip(shifted_runs).take_while(|(run, next)| is_relaxed(run, next));
    RUN_BYTES * relaxed.count()
}

/// Whether the relaxed form keeps these bytes. `next` contains the byte after each of them. The loop
/// has no branches, so that the compiler can vectorise it.
fn is_relaxed(run: &[u8; RUN_BYTES], next: &[u8; RUN_BYTES]) -> bool {
    let changed = run.iter().zip(next).fold(0, |changed, (byte, next)| {
        let surplus_space = (*byte == b' ') & (*next <= b' ');
        changed | u8::from(surplus_space | (*byte == b'\t'))
    });
    changed == 0
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::digest;
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    /// Applies the steps of RFC 6376 to the whole text, one after the other.
    fn canonical(body: &str, form: Form) -> String {
        let mut text = format!("{body}\r\n");
        if form == Form::Relaxed {
            text = text.replace('\t', " ");
            while text.contains("  ") {
                text = text.replace("  ", " ");
            }
            text = text.replace(" \r\n", "\r\n");
        }
        match (text.trim_end_matches("\r\n"), form) {
            ("", Form::Relaxed) => String::new(),
            (text, _) => format!("{text}\r\n"),
        }
    }

    fn assert_hash<'a>(chunks: impl IntoIterator<Item = &'a [u8]>, form: Form, expected: &str) {
        let mut hashes = BodyHashes(vec![Hasher::new(form)]);
        chunks.into_iter().for_each(|chunk| hashes.add(chunk));
        let hash = &hashes.finish().0[0];
        assert_eq!(hash.length, expected.len() as u64, "{form:?} {expected:?}");
        assert_eq!(hash.digest.as_ref(), digest(&SHA256, expected.as_bytes()).as_ref());
    }

    proptest! {
        #[test]
        fn hash_does_not_depend_on_where_the_body_is_split(
            parts in vec(select(&["\r\n", "\r\n", " ", "\t", "\r", "\n", "a", "é", "\x0c", "Words fill most of a run, or", "more\r\nthan one line"][..]), 0..20)
        ) {
            let body = parts.concat();
            for form in [Form::Simple, Form::Relaxed] {
                let expected = canonical(&body, form);
                for at in 0..=body.len() {
                    assert_hash(<[_; 2]>::from(body.as_bytes().split_at(at)), form, &expected);
                }
                assert_hash(body.as_bytes().chunks(1), form, &expected);
            }
        }
    }

    #[test]
    fn lines_of_white_space_at_the_end_count_only_in_the_simple_form() {
        for (body, simple, relaxed) in [
            ("", "\r\n", ""),
            (" \t\r\n\r\n", " \t\r\n", ""),
            ("<p>a</p>\r\n  \r\n", "<p>a</p>\r\n  \r\n", "<p>a</p>\r\n"),
            ("\r\n a \t b \r\n\r\n", "\r\n a \t b \r\n", "\r\n a b\r\n"),
        ] {
            assert_hash([body.as_bytes()], Form::Simple, simple);
            assert_hash([body.as_bytes()], Form::Relaxed, relaxed);
        }
    }

    #[test]
    fn empty_lines_may_span_many_blocks() {
        let gap = "\r\n".repeat(3 * BLOCK_BYTES);
        assert_hash([format!("a{gap}b{gap}").as_bytes()], Form::Relaxed, &format!("a{gap}b\r\n"));
    }

    /// If each call looked at all lines but took only one, the time would be quadratic.
    #[test]
    fn lines_of_form_feeds_are_taken_at_once() {
        let body = b"\x0c\r\n".repeat(1_000);
        for form in [Form::Simple, Form::Relaxed] {
            assert!(canonical_prefix_length(&body, form) > body.len() - 2 * RUN_BYTES, "{form:?}");
        }
    }

    #[test]
    fn each_form_is_hashed_once() {
        assert!(BodyHashes::for_header(b"From: a@x.example\r\n\r\n").is_empty());
        let fields = (0..99).map(|n| format!("DKIM-Signature: l={n}; c=simple/relaxed\r\n"));
        let header = fields.collect::<String>() + "ARC-Message-Signature: c=relaxed\r\n";
        assert_eq!(format!("{:?}", BodyHashes::for_header(header.as_bytes())), "[Relaxed, Simple]");
    }
}
