//! Compiles the libraries in `tests/shim`, which programs load in front of the C library.

use std::{path::Path, process::Command};

/// Compiles the file `name` of `tests/shim` into `library`, for `LD_PRELOAD`.
pub fn compile(name: &str, library: &Path) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("shim").join(name);
    let mut compiler = Command::new("cc");
    compiler.args(["-std=gnu11", "-O1", "-Wall", "-Werror", "-shared", "-fPIC", "-o"]);
    let output = compiler.arg(library).arg(&source).args(["-ldl", "-lpthread"]).output();
    let output = output.unwrap_or_else(|error| panic!("cc is needed to compile {name}: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} does not compile:\n{errors}", source.display());
}
