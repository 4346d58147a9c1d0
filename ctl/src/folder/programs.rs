//! Finds the node daemon's executable, `discod`, for a machine's CPU architecture.
//!
//! The candidates are the files or the folder that the user has named, if any. Otherwise they are
//! the path in `--discod`, the files beside the running client, and those in the project folder. In
//! a folder, the program may be `discod-ARCH`, `ARCH/discod` or `discod`. File names are
//! unreliable, so the architecture is read from the ELF header.

use crate::{
    folder::files::read_whole,
    terminal::{message::Failure, out::Out},
};
use disco_os::machine::{USE_64_BITS, architecture_of, is_32_bit};
use disco_pki::sha256;
use std::{
    io::BufRead as _,
    path::{Path, PathBuf},
    sync::Once,
};

/// The size limit for a program. No real `discod` is larger.
const BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The folder of the running `disco`, where a release keeps its other files.
pub fn own_folder() -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    // On macOS, that path may be a link to the program.
    Some(own.canonicalize().unwrap_or(own).parent()?.to_owned())
}

/// A `discod` for one architecture.
pub struct Program {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
    /// In hex, as sha256sum(1) prints it.
    pub sha256: String,
}

impl Program {
    /// Warns if this is a debug build. Call it before installing the program on a server. A command
    /// warns only once, however many servers it installs.
    pub fn warn_if_debug_build(&self) {
        static WARNED: Once = Once::new();

        if !is_debug_build(&self.bytes) {
            return;
        }
        let warning = format!(
            "warning: {} is a debug build, which is slow and needs more memory; for production, use \
             a release or build one with `scripts/static`",
            self.path.display()
        );
        WARNED.call_once(|| Out::new(false).say(warning));
    }
}

/// Searches a program for the version string that `agent/build.rs` gives to debug builds. The
/// program may be for another architecture, so it cannot be asked with `--version`.
fn is_debug_build(mut bytes: &[u8]) -> bool {
    // `skip_until` is fast even if `disco` is a debug build itself.
    while bytes.skip_until(b'(').is_ok_and(|skipped| skipped > 0) {
        if bytes.starts_with(b"debug build, ") {
            return true;
        }
    }
    false
}

/// Where to look for programs.
#[derive(Clone, Debug, Default)]
pub struct SearchPaths {
    /// Programs that the user named. If there are any, only these are considered.
    pub files: Vec<PathBuf>,
    /// `--binaries`. If it is given and `files` is empty, only this folder is considered.
    pub folder: Option<PathBuf>,
    /// `--discod` or `DISCO_DISCOD`.
    pub discod: Option<PathBuf>,
    /// The folder of `disco`.
    pub beside: Option<PathBuf>,
    pub project: Option<PathBuf>,
}

impl SearchPaths {
    /// Returns the paths at which a `discod` for `arch` may be, in the order in which to try them.
    fn candidates(&self, arch: &str) -> Vec<PathBuf> {
        if !self.files.is_empty() {
            return self.files.clone();
        }
        let names = |folder: &PathBuf| {
            [format!("discod-{arch}"), format!("{arch}/discod"), "discod".into()]
                .map(|name| folder.join(name))
        };
        if let Some(folder) = &self.folder {
            return names(folder).to_vec();
        }
        let folders = self.beside.iter().chain(&self.project).flat_map(names);
        self.discod.iter().cloned().chain(folders).collect()
    }

    /// The program for `arch`, which is a name that `uname -m` prints.
    ///
    /// # Errors
    /// There is no such program, or it cannot be read.
    pub fn find(&self, arch: &str) -> Result<Program, Failure> {
        read(&self.locate(arch)?)
    }

    /// Returns the path of the first candidate whose ELF header says that it is a program for
    /// `arch`. Unlike [`SearchPaths::find`], this does not read the whole program.
    pub fn locate(&self, arch: &str) -> Result<PathBuf, Failure> {
        let arch = canonical(arch);
        let candidates = self.candidates(arch);
        let mut mismatches = Vec::new();
        for path in &candidates {
            // Read the ELF header's `e_machine`. `None` means that the file is missing or no
            // program.
            match architecture_of(path) {
                Some(actual_arch) if actual_arch == arch => return Ok(path.clone()),
                Some(actual_arch) => {
                    mismatches.push(format!("{} is for {actual_arch}", path.display()))
                }
                None => {}
            }
        }
        let failure = Failure::error(format!("there is no discod for {arch} machines"));
        if is_32_bit(arch) {
            return Err(failure.because("that is a 32-bit system").hint(USE_64_BITS));
        }
        // Explain the failure. List the programs for other architectures, if there were any.
        // Otherwise list the files that the user has named (`self.files`), or else the paths that
        // were searched.
        let failure = match mismatches.is_empty() {
            true if !self.files.is_empty() => self
                .files
                .iter()
                .fold(failure, |f, path| f.because(format!("{} is not a program", path.display()))),
            true => candidates
                .iter()
                .fold(failure, |f, path| f.because(format!("no {}", path.display()))),
            false => mismatches.into_iter().fold(failure, Failure::because),
        };
        Err(failure.hint(format!(
            "put the discod-{arch} of a release beside disco; or run `scripts/static {arch}` in \
             Disco's source folder, and pass `--binaries SOURCE/target/static`"
        )))
    }
}

/// Normalizes an architecture's name, for example `amd64` to `x86_64`.
fn canonical(arch: &str) -> &str {
    match arch {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
}

fn read(path: &Path) -> Result<Program, Failure> {
    let broken = |e: &dyn std::error::Error| {
        Failure::error(format!("cannot read {}", path.display())).caused_by(e)
    };
    let bytes = read_whole(path, BYTES_MAX).map_err(|e| broken(&e))?;
    let sha256 = hex::encode(sha256(&bytes));
    Ok(Program { path: path.to_owned(), bytes, sha256 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elf(machine: u16) -> Vec<u8> {
        let mut bytes = vec![0; 64];
        bytes[..6].copy_from_slice(b"\x7fELF\x02\x01");
        bytes[18..20].copy_from_slice(&machine.to_le_bytes());
        bytes
    }

    #[test]
    fn the_architecture_is_read_from_the_file_and_not_from_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let beside = dir.path().join("bin");
        let project = dir.path().join("project");
        [&beside, &project].iter().for_each(|folder| std::fs::create_dir(folder).unwrap());
        std::fs::write(beside.join("discod"), elf(62)).unwrap();
        std::fs::write(beside.join("discod-aarch64"), elf(62)).unwrap();
        std::fs::write(project.join("discod-aarch64"), elf(183)).unwrap();
        let places = SearchPaths {
            beside: Some(beside.clone()),
            project: Some(project.clone()),
            ..SearchPaths::default()
        };
        let path = |arch| {
            places.find(arch).map(|program| program.path).map_err(|failure| failure.in_one_line())
        };
        assert_eq!(path("x86_64"), Ok(beside.join("discod")));
        assert_eq!(path("arm64"), Ok(project.join("discod-aarch64")));
        let failure = places.find("riscv64").err().expect("a missing file is an error");
        assert!(
            failure.in_one_line().contains("bin/discod is for x86_64"),
            "{}",
            failure.in_one_line()
        );
        let alone = SearchPaths { folder: Some(dir.path().join("empty")), ..places };
        let failure = alone.find("x86_64").err().expect("only the named folder must be searched");
        assert!(failure.in_one_line().contains("empty/discod-x86_64"), "{}", failure.in_one_line());
    }

    #[test]
    fn only_a_debug_build_is_reported_as_one() {
        assert!(is_debug_build(b"(\xff(0.2.0 (debug build, x86_64-unknown-linux-gnu)"));
        assert!(!is_debug_build(b"(\xff(0.2.0 (0123456789ab, x86_64-unknown-linux-musl)("));
    }

    #[test]
    fn a_programs_digest_is_what_sha256sum_prints() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("discod"), elf(62)).unwrap();
        let places = SearchPaths { folder: Some(dir.path().to_owned()), ..SearchPaths::default() };
        let found =
            places.find("x86_64").unwrap_or_else(|failure| panic!("{}", failure.in_one_line()));
        let digest =
            std::process::Command::new("sha256sum").arg(&found.path).output().unwrap().stdout;
        assert!(digest.starts_with(found.sha256.as_bytes()));
    }
}
