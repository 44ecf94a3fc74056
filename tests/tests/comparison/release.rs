//! The two sides of the comparison.

use std::{
    env,
    path::{Path, PathBuf},
};

use ppsw_tests::process::program;

pub(crate) struct Release {
    /// The name of the folder, which is the commit of a release.
    pub(crate) name: String,
    /// The folder with `ppswd` and `ppswctl`.
    pub(crate) programs: PathBuf,
    /// The folder with `deploy` and `docs`.
    pub(crate) files: PathBuf,
}

impl Release {
    pub(crate) fn old() -> Self {
        Self::named_by("PPSW_RELEASED")
            .expect("expected the folder of a release in PPSW_RELEASED; tests/run sets it")
    }

    pub(crate) fn new() -> Self {
        Self::named_by("PPSW_COMPARED").unwrap_or_else(|| Self {
            name: "this build".to_owned(),
            programs: program("ppswd").parent().unwrap().to_owned(),
            files: repository().to_owned(),
        })
    }

    fn named_by(variable: &str) -> Option<Self> {
        let folder = std::path::absolute(env::var_os(variable)?).unwrap();
        for name in ["ppswd", "ppswctl", "deploy", "docs"] {
            assert!(
                folder.join(name).exists(),
                "expected {name} in {variable}, but {} lacks it; tests/run prepares this folder",
                folder.display()
            );
        }
        let name = folder.file_name().unwrap().to_str().unwrap().to_owned();
        Some(Self { name, programs: folder.clone(), files: folder })
    }
}

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}
