//! Writes `proto/src/generated` from the `.proto` files: `cargo run -p ppsw-generate`, after each change of one of them.
//!
//! The result is in git, because the generator costs an ordinary build a minute. It needs no system `protoc`.

use std::{error::Error, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let sources = proto.join("proto");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(&sources)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ext| ext == "proto") {
            files.push(path);
        }
    }
    files.sort();
    let descriptors = protox::compile(&files, [&sources])?;
    tonic_prost_build::configure()
        // Message bodies share the buffer that they were read into.
        .bytes(".")
        // They hold secrets: proto/src/lib.rs has a `Debug` without these.
        .skip_debug([
            "ppsw.control.v1.SetHttpsRequest",
            "ppsw.control.v1.AddDkimRequest",
            "ppsw.control.v1.OpenDkimKey",
            "ppsw.control.v1.OpenPathSecret",
            "ppsw.control.v1.StoredSecrets",
            "ppsw.control.v1.OpenGrantReply",
            "ppsw.control.v1.CloseGrantRequest",
            "ppsw.control.v1.SetCertificateRequest",
            "ppsw.control.v1.OrderCertificateRequest",
        ])
        .client_mod_attribute(".", r#"#[cfg(feature = "grpc")]"#)
        .server_mod_attribute(".", r#"#[cfg(feature = "grpc")]"#)
        .out_dir(proto.join("src/generated"))
        .compile_fds(descriptors)?;
    Ok(())
}
