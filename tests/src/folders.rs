//! Lists and copies the files of a folder.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the files of a folder and of its subfolders, in no particular order.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Replaces a directory by a copy of another.
pub fn copy(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    for file in files_below(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, fs::read(file).unwrap()).unwrap();
    }
}
