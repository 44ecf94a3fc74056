//! A disk that fails on demand, for real processes: `tests/shim/disk.c` between ppswd and the C library.
//!
//! The comment at the top of that file describes the rules.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

/// Faults for the files of one directory. Any number of processes can have them.
#[derive(Clone, Debug)]
pub struct Shim {
    library: PathBuf,
    /// The directory with faults, without symbolic links.
    dir: PathBuf,
    control: PathBuf,
}

impl Shim {
    /// Prepares faults for files below `dir`, which must exist. Creates the file `control`, which
    /// must be elsewhere, without any rule. Compiles the library once per test process.
    pub fn new(dir: &Path, control: &Path) -> Self {
        let dir = dir.canonicalize().unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
        assert!(!control.starts_with(&dir), "the control file would be under its own faults");
        let shim = Self { library: library().to_owned(), dir, control: control.to_owned() };
        shim.clear();
        shim
    }

    /// Runs a command with these faults.
    pub fn apply<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.envs(self.environment())
    }

    /// Returns the environment variables that a process needs.
    pub fn environment(&self) -> [(&'static str, PathBuf); 4] {
        [
            ("LD_PRELOAD", self.library.clone()),
            ("PPSW_SHIM_DIR", self.dir.clone()),
            ("PPSW_SHIM_CONTROL", self.control.clone()),
            ("PPSW_SHIM_STRICT", PathBuf::from("1")),
        ]
    }

    /// Replaces all rules, for the next call of each process. Their counts start again.
    pub fn set(&self, rules: &[&str]) {
        let next = self.control.with_extension("next");
        fs::write(&next, rules.join("\n") + "\n").unwrap();
        fs::rename(&next, &self.control).unwrap();
    }

    /// Removes all faults.
    pub fn clear(&self) {
        self.set(&[]);
    }
}

/// Returns the path of the library, beside the programs under test. Compiles it at the first call.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let test = std::env::current_exe().unwrap();
        let dir = test.parent().and_then(Path::parent).unwrap();
        // Use the name of this process until the file is complete, because other tests may compile
        // it at the same time.
        let made = dir.join(format!("ppsw-disk-shim.{}.so", std::process::id()));
        crate::preload::compile("disk.c", &made);
        let library = dir.join("ppsw-disk-shim.so");
        fs::rename(&made, &library).unwrap();
        library
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell command under the shim.
    fn shell(shim: &Shim, script: &str) -> (bool, String) {
        let mut command = Command::new("sh");
        let output = shim.apply(command.arg("-c").arg(script)).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    }

    #[test]
    fn faults_affect_only_files_below_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (inside, outside) = (dir.path().join("inside"), dir.path().join("outside"));
        fs::create_dir(&inside).unwrap();
        fs::create_dir(&outside).unwrap();
        let shim = Shim::new(&inside, &dir.path().join("control"));
        let dd =
            |to: &Path| format!("dd if=/dev/zero of={}/x bs=1k count=1 conv=fsync", to.display());
        assert!(shell(&shim, &dd(&inside)).0);
        for (rule, says) in [
            ("fsync errno=EIO", "Input/output error"),
            ("writes errno=ENOSPC", "No space left"),
            ("open errno=EROFS", "Read-only file system"),
            ("all errno=EROFS", "Read-only file system"),
        ] {
            shim.set(&[rule]);
            let (good, text) = shell(&shim, &dd(&inside));
            assert!(!good && text.contains(says), "{rule}: {text}");
            assert!(shell(&shim, &dd(&outside)).0, "{rule}");
            assert!(shell(&shim, &format!("cat {}/x", inside.display())).0, "{rule}");
        }
        shim.set(&["fsync errno=EIO after=1", "rename errno=EIO path=nowhere"]);
        assert!(shell(&shim, &dd(&inside)).0, "the rule begins with the second call of a process");
        assert!(shell(&shim, &format!("mv {0}/x {0}/y", inside.display())).0);
        shim.set(&["all errno=EIO"]);
        shim.clear();
        assert!(shell(&shim, &dd(&inside)).0);
    }
}
