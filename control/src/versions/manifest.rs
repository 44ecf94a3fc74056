//! The list of a version's files. It is stored as a blob, whose hash identifies the version.

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_mail::canonical_path;
use ppsw_proto::control as pb;
use prost::Message;

use super::ListError;
use crate::{
    limits,
    state::{BlobHash, is_path},
};

/// Format of the encoded manifest.
const FORMAT_VERSION: u32 = 1;

/// The files of a version, by path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The hash of each file, and its size in bytes.
    files: BTreeMap<String, (BlobHash, u64)>,
}

impl Manifest {
    /// Creates a manifest from the files that an operator offers.
    ///
    /// # Errors
    /// Returns a message for each invalid or duplicate file and each exceeded limit.
    pub(crate) fn new(refs: Vec<pb::FileRef>) -> Result<Self, Vec<String>> {
        let mut errors = Vec::new();
        let mut files = BTreeMap::new();
        if refs.len() > limits::VERSION_FILES_MAX {
            let count = refs.len();
            let max = limits::VERSION_FILES_MAX;
            return Err(vec![format!("{count} files; a version has at most {max}")]);
        }

        for pb::FileRef { path, sha256, bytes } in refs {
            let path = canonical_path(&path).into_owned();
            let Some(hash) = BlobHash::from_bytes(&sha256) else {
                errors.push(format!("{path:?}: expected a SHA-256"));
                continue;
            };
            if !is_path(&path) {
                errors.push(format!(
                    "{path:?}: names of tables, domains and lists may contain only a-z, 0-9, `.`, `_` and `-`"
                ));
            }
            if bytes > limits::BLOB_BYTES_MAX {
                errors.push(format!(
                    "{path}: {bytes} bytes; a file has at most {}",
                    limits::BLOB_BYTES_MAX
                ));
            }
            if let Some((first, _)) = files.insert(path.clone(), (hash, bytes)) {
                errors.push(format!("{path:?} is listed twice, with hashes {first} and {hash}"));
            }
        }

        let manifest = Self { files };
        let bytes = manifest.bytes();
        let max = limits::VERSION_BYTES_MAX;
        if bytes > max {
            errors.push(format!("{bytes} bytes; a version has at most {max}"));
        }
        errors.truncate(limits::REFUSAL_LINES_MAX);
        if errors.is_empty() { Ok(manifest) } else { Err(errors) }
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// If it is damaged or has another format.
    pub(crate) fn decode(encoded: &[u8]) -> Result<Self, ListError> {
        let list = "the list of a version's files";
        let manifest =
            pb::Manifest::decode(encoded).map_err(|error| ListError::Damaged { list, error })?;
        if manifest.version != FORMAT_VERSION {
            return Err(ListError::Format { list, found: manifest.version, known: FORMAT_VERSION });
        }
        Self::new(manifest.files).map_err(ListError::InvalidFiles)
    }

    /// Encodes the manifest. The same files always result in the same bytes.
    pub(crate) fn encode(&self) -> Bytes {
        let files = self.files.iter().map(|(path, (hash, bytes))| pb::FileRef {
            path: path.clone(),
            sha256: hash.to_bytes(),
            bytes: *bytes,
        });
        pb::Manifest { version: FORMAT_VERSION, files: files.collect() }.encode_to_vec().into()
    }

    /// Describes the version with this manifest. `hash` is the hash of the encoded manifest, and
    /// `entries` is the number of entries in the compiled tables.
    pub(crate) fn version(&self, hash: BlobHash, entries: u64) -> pb::NewVersion {
        pb::NewVersion {
            manifest: hash.to_bytes(),
            // The count always fits, because `new` limits it to `VERSION_FILES_MAX`.
            files: u32::try_from(self.len()).unwrap_or(u32::MAX),
            bytes: self.bytes(),
            entries,
            forced: false,
        }
    }

    /// Returns the hash of the file at a path.
    pub(crate) fn get(&self, path: &str) -> Option<BlobHash> {
        self.files.get(path).map(|(hash, _)| *hash)
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }

    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    /// Returns the total size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.files.values().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// Returns the hashes of all files.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = BlobHash> + '_ {
        self.files.values().map(|(hash, _)| *hash)
    }

    /// Returns the hashes of all files by path, with `changes` applied.
    pub(crate) fn with(&self, changes: &BTreeMap<String, BlobHash>) -> BTreeMap<String, BlobHash> {
        let mut files: BTreeMap<_, _> =
            self.files.iter().map(|(path, (hash, _))| (path.clone(), *hash)).collect();
        files.extend(changes.iter().map(|(path, hash)| (path.clone(), *hash)));
        files
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn file(path: &str, content: &str) -> pb::FileRef {
        let sha256 = BlobHash::of(content.as_bytes()).to_bytes();
        pb::FileRef { path: path.to_owned(), sha256, bytes: content.len() as u64 }
    }

    #[test]
    fn order_of_files_does_not_matter() {
        let (a, b) = (file("policy.kdl", "a"), file("tables/t", "bb"));
        let one = Manifest::new(vec![a.clone(), b.clone()]).unwrap();
        let other = Manifest::new(vec![b, a]).unwrap();
        assert_eq!(one.encode(), other.encode());
        assert_eq!(Manifest::decode(&one.encode()).unwrap(), one);
        assert_eq!((one.len(), one.bytes()), (2, 3));
        let change = BTreeMap::from([("tables/t".to_owned(), BlobHash::of(b"c"))]);
        assert_eq!(one.with(&change)["tables/t"], BlobHash::of(b"c"));
        assert_eq!(one.with(&change)["policy.kdl"], BlobHash::of(b"a"));
    }

    #[test]
    fn domains_have_one_path() {
        let named = Manifest::new(vec![file("domains/Bücher.example/aliases", "a")]).unwrap();
        assert_eq!(named.paths().collect::<Vec<_>>(), ["domains/xn--bcher-kva.example/aliases"]);
        let twice = ["domains/bücher.example/aliases", "domains/xn--bcher-kva.example/aliases"];
        assert!(Manifest::new(twice.map(|path| file(path, path)).to_vec()).is_err());
    }

    #[test]
    fn invalid_files_are_refused() {
        let twice = vec![file("tables/t", "a"), file("tables/t", "b")];
        let no_hash = pb::FileRef { path: "tables/t".to_owned(), ..pb::FileRef::default() };
        let large = pb::FileRef { bytes: limits::BLOB_BYTES_MAX + 1, ..file("tables/t", "") };
        for bad in [
            twice,
            vec![file("../etc/passwd", "a")],
            vec![file("tables/T", "a")],
            vec![file("", "a")],
            vec![no_hash],
            vec![large],
        ] {
            assert!(Manifest::new(bad.clone()).is_err(), "{bad:?}");
        }
        let newer = pb::Manifest { version: 2, files: Vec::new() }.encode_to_vec();
        assert!(Manifest::decode(&newer).unwrap_err().to_string().contains("format 2"));
        assert!(Manifest::decode(b"\xff\xff").is_err());
    }
}
