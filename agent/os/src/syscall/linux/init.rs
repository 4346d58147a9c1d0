//! A minimal init program, which is the first process of a container that has the option `init`. It
//! consists of less than 200 bytes of machine code and uses no library.
//!
//! It reaps all orphaned processes, passes signals on to its child, and exits with the child's exit
//! code. `discod` never runs this code itself, but only stores it as data. `become_init` wraps the
//! code in a tiny executable, so the init process needs only a few pages of memory.

use super::check;
use rustix::fs::MemfdFlags;
use std::{
    arch::global_asm,
    fs::File,
    io::{self, Write},
    os::fd::AsRawFd,
    ptr,
};

// rbx: the address of a set with all signals. r12: the child's pid. System call numbers: 14
// rt_sigprocmask, 61 wait4, 128 rt_sigtimedwait, 62 kill, 231 exit_group.
#[cfg(target_arch = "x86_64")]
global_asm!(
    ".pushsection .rodata.disco_init, \"a\"",
    ".globl disco_init, disco_init_child, disco_init_end",
    "disco_init:",
    "push -1",
    "mov rbx, rsp",
    "sub rsp, 16",
    "mov r12d, dword ptr [rip + disco_init_child]",
    "mov edi, 2", // SIG_SETMASK
    "mov rsi, rbx",
    "xor edx, edx",
    "mov r10d, 8",
    "mov eax, 14",
    "syscall",
    "2:", // Reap what has ended, without waiting (WNOHANG).
    "mov rdi, -1",
    "mov rsi, rsp",
    "mov edx, 1",
    "xor r10d, r10d",
    "mov eax, 61",
    "syscall",
    "cmp eax, r12d",
    "je 4f",
    "test eax, eax",
    "jg 2b",
    "mov rdi, rbx", // Wait for a signal.
    "xor esi, esi",
    "xor edx, edx",
    "mov r10d, 8",
    "mov eax, 128",
    "syscall",
    "cmp eax, 17", // SIGCHLD
    "je 2b",
    "test eax, eax",
    "jle 2b",
    "mov edi, r12d", // Pass the signal on.
    "mov esi, eax",
    "mov eax, 62",
    "syscall",
    "jmp 2b",
    "4:", // The child's exit code, or 128 + the signal that has ended it.
    "mov edi, dword ptr [rsp]",
    "mov eax, edi",
    "shr edi, 8",
    "and edi, 255",
    "and eax, 127",
    "je 5f",
    "lea edi, [rax + 128]",
    "5:",
    "mov eax, 231",
    "syscall",
    ".balign 4",
    "disco_init_child:",
    ".long 0",
    "disco_init_end:",
    ".popsection",
);

// x20: the address of a set with all signals. w19: the child's pid. System call numbers: 135
// rt_sigprocmask, 260 wait4, 137 rt_sigtimedwait, 129 kill, 94 exit_group.
#[cfg(target_arch = "aarch64")]
global_asm!(
    ".pushsection .rodata.disco_init, \"a\"",
    ".balign 4",
    ".globl disco_init, disco_init_child, disco_init_end",
    "disco_init:",
    "mov x9, #-1",
    "str x9, [sp, #-16]!",
    "mov x20, sp",
    "sub sp, sp, #16",
    "adr x9, disco_init_child",
    "ldr w19, [x9]",
    "mov x0, #2", // SIG_SETMASK
    "mov x1, x20",
    "mov x2, #0",
    "mov x3, #8",
    "mov x8, #135",
    "svc #0",
    "2:", // Reap what has ended, without waiting (WNOHANG).
    "mov x0, #-1",
    "mov x1, sp",
    "mov x2, #1",
    "mov x3, #0",
    "mov x8, #260",
    "svc #0",
    "cmp w0, w19",
    "b.eq 4f",
    "cmp w0, #0",
    "b.gt 2b",
    "mov x0, x20", // Wait for a signal.
    "mov x1, #0",
    "mov x2, #0",
    "mov x3, #8",
    "mov x8, #137",
    "svc #0",
    "cmp w0, #17", // SIGCHLD
    "b.eq 2b",
    "cmp w0, #0",
    "b.le 2b",
    "mov w1, w0", // Pass the signal on.
    "mov w0, w19",
    "mov x8, #129",
    "svc #0",
    "b 2b",
    "4:", // The child's exit code, or 128 + the signal that has ended it.
    "ldr w1, [sp]",
    "ubfx w0, w1, #8, #8",
    "ands w1, w1, #127",
    "b.eq 5f",
    "add w0, w1, #128",
    "5:",
    "mov x8, #94",
    "svc #0",
    "disco_init_child:",
    ".long 0",
    "disco_init_end:",
    ".popsection",
);

// SAFETY: the assembler code above defines these symbols, and nothing writes to them.
unsafe extern "C" {
    static disco_init: u8;
    static disco_init_child: u8;
    static disco_init_end: u8;
}

/// The address at which the program is loaded.
const ADDRESS: u64 = 0x40_0000;
/// The size of the two headers before the code.
const HEADERS: u64 = 64 + 56;
/// The number that identifies this CPU architecture in an ELF header (`e_machine`).
const MACHINE: u16 = if cfg!(target_arch = "x86_64") { 62 } else { 183 };

/// Replaces this process's program with a minimal built-in init program, which reaps orphans,
/// forwards signals to `child`, and exits with its exit code. Returns only if that fails.
pub fn become_init(child: u32) -> io::Error {
    let run = || {
        let mut file = File::from(rustix::fs::memfd_create("init", MemfdFlags::CLOEXEC)?);
        file.write_all(&program(child))?;
        let arguments = [c"init".as_ptr(), ptr::null()];
        let environment = [ptr::null::<libc::c_char>()];
        // SAFETY: an empty path, which means the descriptor's own file, and null-terminated arrays
        // of NUL-terminated strings.
        let result = unsafe {
            libc::syscall(
                libc::SYS_execveat,
                file.as_raw_fd(),
                c"".as_ptr(),
                arguments.as_ptr(),
                environment.as_ptr(),
                libc::AT_EMPTY_PATH,
            )
        };
        check(result as libc::c_int)
    };
    run().err().unwrap_or_else(|| io::ErrorKind::Other.into())
}

/// Builds the init program as an ELF file (elf(5)) with one segment, and with the child's pid
/// patched into the code.
fn program(child: u32) -> Vec<u8> {
    let start = &raw const disco_init;
    let pid_position = &raw const disco_init_child;
    let end = &raw const disco_init_end;
    let length = end.addr() - start.addr();
    // SAFETY: the bytes between the two symbols are the assembler code, which is constant.
    let mut code = unsafe { std::slice::from_raw_parts(start, length) }.to_vec();
    let pid_position = pid_position.addr() - start.addr();
    code[pid_position..pid_position + 4].copy_from_slice(&child.to_ne_bytes());

    // The ELF header begins with the magic number, and says: 64 bits, little-endian, version 1.
    let total = HEADERS + length as u64;
    let mut file = b"\x7fELF\x02\x01\x01".to_vec();
    file.resize(16, 0);
    // e_type (an executable) and e_machine, then e_version.
    file.extend([2_u16, MACHINE].map(u16::to_le_bytes).as_flattened());
    file.extend(1_u32.to_le_bytes());
    // e_entry, e_phoff (the program header follows) and e_shoff (no sections), then e_flags.
    file.extend([ADDRESS + HEADERS, 64, 0].map(u64::to_le_bytes).as_flattened());
    file.extend(0_u32.to_le_bytes());
    // e_ehsize, e_phentsize, e_phnum, and three fields about sections.
    file.extend([64_u16, 56, 1, 0, 0, 0].map(u16::to_le_bytes).as_flattened());

    // The program header: one loadable segment that is readable and executable.
    // p_type (PT_LOAD) and p_flags (PF_R + PF_X).
    file.extend([1_u32, 5].map(u32::to_le_bytes).as_flattened());
    // p_offset, p_vaddr, p_paddr, p_filesz, p_memsz and p_align.
    file.extend([0, ADDRESS, ADDRESS, total, total, 4096].map(u64::to_le_bytes).as_flattened());

    file.extend(code);
    file
}
