//! Generates Rust code from the files in `proto/`. This needs no `protoc`: protox parses the files,
//! and tonic-prost-build writes the code.
//!
//! Also writes a list of the streaming methods. A call that does not stream needs a deadline, and a
//! stream must not have one. Client and server need the list because both kinds of call look the
//! same in HTTP.

use std::{env, error::Error, fmt::Write, fs, path::PathBuf};

/// Messages with secrets in plain text. `src/plain.rs` implements `Debug` for them by hand, to
/// leave the secrets out.
const WITH_SECRETS: [&str; 2] = [".disco.v1.SecretSet", ".disco.v1.ReportReply"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["proto/disco.proto"], ["proto"])?;
    let mut streaming = String::from("&[");
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                if method.client_streaming() || method.server_streaming() {
                    write!(
                        streaming,
                        "\"/{}.{}/{}\", ",
                        file.package(),
                        service.name(),
                        method.name()
                    )?;
                }
            }
        }
    }
    streaming.push(']');
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR for build scripts")?);
    fs::write(out.join("streaming.rs"), streaming)?;
    tonic_prost_build::configure()
        .build_transport(false)
        .codec_path("crate::codec::SmallCodec")
        .skip_debug(WITH_SECRETS)
        .compile_fds(files)?;
    let health = protox::compile(["proto/health.proto"], ["proto"])?;
    tonic_prost_build::configure()
        .build_transport(false)
        .build_client(false)
        .compile_fds(health)?;
    Ok(())
}
