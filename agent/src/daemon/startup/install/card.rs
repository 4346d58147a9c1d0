//! Checks that a folder is the system of an SD card that can be copied, and chooses its program.

use super::{Failure, OWN_PROGRAM, below};
use disco_os::machine::{USE_64_BITS, architecture_of, is_32_bit};
use disco_provider::unit;
use std::path::{Path, PathBuf};

/// The places that the installer writes to.
const PLACES: [&str; 7] = [
    "/etc/disco",
    "/etc/systemd/system/multi-user.target.wants",
    "/usr/local/bin",
    "/usr/local/lib/disco",
    "/usr/local/sbin/disco-runner",
    "/etc/passwd",
    unit::DATA_DIR,
];
/// Programs that show which architecture a system is for.
const SAMPLES: [&str; 4] =
    ["/usr/lib/systemd/systemd", "/lib/systemd/systemd", "/usr/bin/env", "/bin/busybox"];

/// Returns the absolute path of the system in `folder`, and the `discod` for its architecture.
pub(super) fn examine(folder: &Path) -> Result<(PathBuf, PathBuf), Failure> {
    let shown = folder.display();
    let root = folder.canonicalize().ok().filter(|root| below(root, "/etc/passwd").is_file());
    let root = root.ok_or_else(|| {
        Failure::new(
            format!("{shown} is not the top of a Linux system: it has no etc/passwd"),
            "mount the card's root partition, not its boot partition, and pass that folder",
        )
    })?;

    // An absolute link on the card would lead into this computer's own system.
    let is_on_card = |path: &Path| {
        let existing = path.ancestors().find(|path| path.symlink_metadata().is_ok());
        existing.and_then(|path| path.canonicalize().ok()).is_some_and(|it| it.starts_with(&root))
    };
    if let Some(path) = PLACES.into_iter().find(|path| !is_on_card(&below(&root, path))) {
        return Err(Failure::new(
            format!("on {shown}, a link leads from {path} out of the card"),
            "make that link relative, or run `discod install` on the device itself",
        ));
    }

    let data_dir = below(&root, unit::DATA_DIR);
    if ["identity.toml", "node.key"].iter().any(|file| data_dir.join(file).exists()) {
        return Err(Failure::new(
            format!("{shown} has the identity of a node, so all its copies would be that one node"),
            "use a system on which Disco has never run",
        ));
    }

    let samples = SAMPLES.into_iter().map(|path| below(&root, path));
    let architecture = samples.filter(|it| is_on_card(it)).find_map(|it| architecture_of(&it));
    let program = architecture.map_or_else(|| Ok(OWN_PROGRAM.into()), program_for)?;
    Ok((root, program))
}

/// Returns this program if it is for `architecture`, and otherwise the one that a release has beside
/// it.
fn program_for(architecture: &str) -> Result<PathBuf, Failure> {
    if is_32_bit(architecture) {
        let what =
            format!("the card has a 32-bit system ({architecture}), which Disco does not support");
        return Err(Failure::new(what, USE_64_BITS));
    }
    let beside = std::env::current_exe()?.with_file_name(format!("discod-{architecture}"));
    let hint = format!("put the discod of that architecture at {}", beside.display());
    let is_suitable = |path: &PathBuf| architecture_of(path) == Some(architecture);
    [OWN_PROGRAM.into(), beside].into_iter().find(is_suitable).ok_or_else(|| {
        Failure::new(format!("the card is for {architecture}, but this discod is not"), hint)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_card_needs_a_64_bit_system() {
        let card = tempfile::tempdir().expect("a temporary folder");
        let write = |path: &str, bytes: &[u8]| {
            let path = below(card.path(), path);
            fs::create_dir_all(path.parent().expect("a folder")).expect("the disk works");
            fs::write(path, bytes).expect("the disk works");
        };
        write("/etc/passwd", b"");
        let hint_for = |class: u8, machine: u8| {
            let mut header = *b"\x7fELF\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
            (header[4], header[18]) = (class, machine);
            write("/usr/bin/env", &header);
            examine(card.path()).err().map(|failure| failure.hint)
        };
        let (arm, x86) = (hint_for(1, 40), hint_for(1, 3));
        assert_eq!([arm.as_deref(), x86.as_deref()], [Some(USE_64_BITS); 2]);
        assert!(hint_for(2, 243).is_some_and(|hint| hint.ends_with("discod-riscv64")));
        assert_eq!(hint_for(2, if cfg!(target_arch = "x86_64") { 62 } else { 183 }), None);
    }
}
