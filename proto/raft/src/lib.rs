//! Stands in for the crate `protobuf-build` in the build script of raft-proto, which would
//! otherwise need a `protoc`.
//!
//! `generated/` has the unchanged output of the real crate. docs/decisions/0006 says how to make it
//! again.

use std::{env, fs, path::Path};

/// The package from whose `.proto` file the stored code was made.
const MADE_FOR: [&str; 2] = ["raft-proto", "0.7.0"];
const FILES: [(&str, &str); 3] = [
    ("mod.rs", include_str!("../generated/mod.rs.in")),
    ("eraftpb.rs", include_str!("../generated/eraftpb.rs.in")),
    ("wrapper_eraftpb.rs", include_str!("../generated/wrapper_eraftpb.rs.in")),
];

/// The methods that raft-proto calls. Only `generate` does something.
#[derive(Default)]
pub struct Builder;

impl Builder {
    pub fn new() -> Builder {
        Builder
    }

    pub fn search_dir_for_protos(&mut self, _folder: &str) -> &mut Builder {
        self
    }

    pub fn includes(&mut self, _folders: &[String]) -> &mut Builder {
        self
    }

    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// # Panics
    /// The caller is not the build script for which the code was made, or the files cannot be
    /// written.
    pub fn generate(&self) {
        let variable = |name| env::var(name).expect("cargo sets this variable for a build script");
        assert_eq!(
            ["CARGO_PKG_NAME", "CARGO_PKG_VERSION"].map(variable),
            MADE_FOR,
            "make proto/raft/generated again"
        );
        let folder = Path::new(&variable("OUT_DIR")).join("protos");
        fs::create_dir_all(&folder).expect("a build script may write to OUT_DIR");
        for (name, text) in FILES {
            fs::write(folder.join(name), text).expect("a build script may write to OUT_DIR");
        }
    }
}
