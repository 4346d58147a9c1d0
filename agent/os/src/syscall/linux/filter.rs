//! Filters for system calls, and the instructions that they are made of: seccomp(2).

use libc::{BPF_ABS, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SECCOMP_RET_ERRNO, c_int, c_long};
use std::io;

pub use libc::sock_filter as Instruction;

/// This CPU architecture's value in `seccomp_data.arch` (AUDIT_ARCH_*, linux/audit.h).
#[cfg(target_arch = "x86_64")]
pub const MACHINE: u32 = 0xC000_003E;
#[cfg(target_arch = "aarch64")]
pub const MACHINE: u32 = 0xC000_00B7;

/// The offsets in `struct seccomp_data`.
pub const NUMBER: u32 = 0;
pub const ARCHITECTURE: u32 = 4;
pub const FIRST_ARGUMENT: u32 = 16;

/// Filters all further system calls of this thread and its children: seccomp(2).
///
/// # Errors
/// The thread has neither CAP_SYS_ADMIN nor `no_new_privs`, or `program` is not a valid filter.
pub fn filter_calls(program: &[Instruction]) -> io::Result<()> {
    install(program, 0)
}

/// Installs a filter with these flags of seccomp(2).
pub(super) fn install(program: &[Instruction], flags: libc::c_ulong) -> io::Result<()> {
    let length = u16::try_from(program.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len: length, filter: program.as_ptr().cast_mut() };
    // SAFETY: the kernel only reads `len` instructions, and copies them.
    let result = unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
    };
    match result {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        thread => {
            Err(io::Error::other(format!("thread {thread} already has a different seccomp filter")))
        }
    }
}

/// Returns an instruction that makes the system call fail with `errno`.
pub fn refuse(errno: c_int) -> Instruction {
    give(SECCOMP_RET_ERRNO | errno.unsigned_abs())
}

/// Converts a `SYS_*` constant to the number that a filter compares with.
pub fn number(call: c_long) -> u32 {
    u32::try_from(call).expect("numbers of system calls are small")
}

/// Returns an instruction that loads the 32-bit word at this offset of `struct seccomp_data`.
pub fn load(offset: u32) -> Instruction {
    Instruction { code: (BPF_LD | BPF_W | BPF_ABS) as u16, jt: 0, jf: 0, k: offset }
}

/// Returns an instruction that finishes the filter with this `SECCOMP_RET_*` verdict.
pub fn give(answer: u32) -> Instruction {
    Instruction { code: (BPF_RET | BPF_K) as u16, jt: 0, jf: 0, k: answer }
}

/// Returns a jump, which skips `then` instructions if the test is true, and `otherwise`
/// instructions if not. `BPF_JA` always skips `value` instructions.
pub fn jump(test: u32, value: u32, then: u8, otherwise: u8) -> Instruction {
    Instruction { code: (BPF_JMP | test | BPF_K) as u16, jt: then, jf: otherwise, k: value }
}
