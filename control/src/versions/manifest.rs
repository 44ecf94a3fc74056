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

/// Begins the path under which a list of files has an *original*: a file as its author has saved
/// it, such as a spreadsheet, if the nodes get a converted form. Only a pull reads originals. A push
/// skips hidden directories, so no file of an operator has such a path.
pub const ORIGINAL_PREFIX: &str = ".original/";

/// The hash of each file and its size in bytes, by path.
type FileList = BTreeMap<String, (BlobHash, u64)>;

/// The *manifest* lists the files of a pushed version. It is itself stored as a blob.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    files: FileList,
    /// The originals, by the paths of their converted forms.
    originals: FileList,
}

impl Manifest {
    /// Creates a manifest from the files that an operator offers.
    ///
    /// # Errors
    /// Returns a message for each invalid or duplicate file and each exceeded limit.
    pub(crate) fn new(refs: Vec<pb::FileRef>) -> Result<Self, Vec<String>> {
        let mut files = Vec::new();
        let mut originals = Vec::new();
        for file in refs {
            match file.path.strip_prefix(ORIGINAL_PREFIX).map(str::to_owned) {
                Some(path) => originals.push(pb::FileRef { path, ..file }),
                None => files.push(file),
            }
        }
        Ok(Self { files: Self::checked(files)?, originals: Self::checked(originals)? })
    }

    fn checked(refs: Vec<pb::FileRef>) -> Result<FileList, Vec<String>> {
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

        let bytes = total_bytes(&files);
        let max = limits::VERSION_BYTES_MAX;
        if bytes > max {
            errors.push(format!("{bytes} bytes; a version has at most {max}"));
        }
        errors.truncate(limits::REFUSAL_LINES_MAX);
        if errors.is_empty() { Ok(files) } else { Err(errors) }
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
        let files = self.files.iter().map(|(path, file)| (path.clone(), file));
        let originals =
            self.originals.iter().map(|(path, file)| (format!("{ORIGINAL_PREFIX}{path}"), file));
        let files = files.chain(originals).map(|(path, (hash, bytes))| pb::FileRef {
            path,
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
            allows_open_relay: None,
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
        total_bytes(&self.files)
    }

    /// Returns the hashes of all files and originals.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = BlobHash> + '_ {
        self.files.values().map(|(hash, _)| *hash).chain(self.original_hashes())
    }

    pub(crate) fn original_hashes(&self) -> impl Iterator<Item = BlobHash> + '_ {
        self.originals.values().map(|(hash, _)| *hash)
    }

    /// Returns the hashes of the files as their authors have saved them, by path.
    pub(crate) fn as_saved(&self) -> BTreeMap<String, BlobHash> {
        let saved = self.files.iter().map(|(path, converted)| {
            let (hash, _) = self.originals.get(path).unwrap_or(converted);
            (path.clone(), *hash)
        });
        saved.collect()
    }

    /// Returns the hashes of all files by path, with `changes` applied.
    pub(crate) fn with(&self, changes: &BTreeMap<String, BlobHash>) -> BTreeMap<String, BlobHash> {
        let mut files: BTreeMap<_, _> =
            self.files.iter().map(|(path, (hash, _))| (path.clone(), *hash)).collect();
        files.extend(changes.iter().map(|(path, hash)| (path.clone(), *hash)));
        files
    }
}

fn total_bytes(files: &FileList) -> u64 {
    files.values().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes))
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
    fn original_is_stored_but_not_compiled() {
        let files = vec![file("tables/t", "a"), file(".original/tables/t", "\u{feff}a")];
        let manifest = Manifest::decode(&Manifest::new(files).unwrap().encode()).unwrap();
        assert_eq!(
            manifest.with(&BTreeMap::new()),
            [("tables/t".into(), BlobHash::of(b"a"))].into()
        );
        assert_eq!(manifest.as_saved()["tables/t"], BlobHash::of("\u{feff}a".as_bytes()));
        assert_eq!((manifest.len(), manifest.hashes().count()), (1, 2));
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
