//! Starts `discod __container`, a helper process that builds a container or enters one. This code
//! runs in the runner, the node's process that starts and supervises containers.

use crate::error::{RunnerError, cannot};
use disco_os::{
    syscall,
    syscall::{IsolationOptions, Program, own_program},
};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use std::{
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::{Arc, OnceLock},
};

/// The hidden subcommand of `discod` that starts the helper process.
const SUBCOMMAND: &std::ffi::CStr = c"__container";

/// Prepares a helper process that will run inside a container. Returns the description from which
/// to fork it, and the runner's end of the connection to it. `namespaces` has the clone(2) flags of
/// the namespaces to create, and `terminal` says whether the helper's input is a terminal.
///
/// The container can reach the helper's executable through /proc, so that file is write-protected.
pub(super) fn program(
    namespaces: u32,
    terminal: bool,
) -> Result<(Program, UnixStream), RunnerError> {
    start(
        if syscall::effective_uid() == 0 { read_only_executable()? } else { sealed_executable()? },
        namespaces,
        terminal,
    )
}

/// Like [`program`], for a helper that stays outside the container. No program in the container can
/// see such a helper, so its executable needs no protection.
pub(super) fn program_outside_container() -> Result<(Program, UnixStream), RunnerError> {
    let file = File::open("/proc/self/exe").map_err(cannot("open /proc/self/exe"))?;
    start(Arc::new(file.into()), 0, false)
}

/// Prepares the start of the helper: creates a socket pair, and builds the command `discod
/// __container FD`, where `FD` is the helper's end of the pair. Returns the command, which the
/// caller then forks, and the runner's end.
fn start(
    executable: Arc<OwnedFd>,
    namespaces: u32,
    terminal: bool,
) -> Result<(Program, UnixStream), RunnerError> {
    let (runner_end, helper_end) =
        UnixStream::pair().map_err(cannot("create a socket for the container's helper process"))?;
    let control = OwnedFd::from(helper_end);
    let descriptor_number =
        std::ffi::CString::new(control.as_raw_fd().to_string()).expect("digits only");
    let program = Program {
        // This path is not used. The child executes the open file `executable`, passed below.
        path: c"/".into(),
        arguments: vec![c"discod".into(), SUBCOMMAND.into(), descriptor_number],
        environment: Vec::new(),
        cwd: c"/".into(),
        identity: None,
        nice: 0,
        terminal,
        isolation: Some(IsolationOptions { file: executable, control, namespaces }),
    };
    Ok((program, runner_end))
}

/// Returns a sealed in-memory copy of this program. A container can reach the helper's executable
/// as `/proc/PID/exe`, and must not be able to overwrite it. A runner that is root prevents that
/// with a read-only mount. An ordinary user cannot create such a mount, so the helper runs this
/// copy instead. The copy is freed when the helper no longer runs it.
fn sealed_executable() -> Result<Arc<OwnedFd>, RunnerError> {
    let copy = || -> io::Result<OwnedFd> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        // Older kernels do not know the flag EXEC (Linux 6.3), and newer ones may require it.
        let mut copy = File::from(
            memfd_create("discod", flags | MemfdFlags::EXEC)
                .or_else(|_| memfd_create("discod", flags))?,
        );
        io::copy(&mut File::open("/proc/self/exe")?, &mut copy)?;
        fcntl_add_seals(
            &copy,
            SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL,
        )?;
        Ok(copy.into())
    };
    copy().map(Arc::new).map_err(cannot("copy the binary that sets up the container"))
}

/// Opens this program's executable through a read-only mount, so that a container cannot overwrite
/// it through `/proc/PID/exe`. This needs root. The descriptor is cached for later containers.
pub(super) fn read_only_executable() -> Result<Arc<OwnedFd>, RunnerError> {
    static FILE: OnceLock<Arc<OwnedFd>> = OnceLock::new();
    if let Some(file) = FILE.get() {
        return Ok(file.clone());
    }
    let opened = own_program().map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "containers need mounts, but even root is not allowed to mount on this node".into()
        }
        io::ErrorKind::Unsupported => "containers need Linux 5.12 or newer".into(),
        _ => cannot("open the binary that sets up the container")(error),
    })?;
    Ok(FILE.get_or_init(|| Arc::new(opened)).clone())
}
