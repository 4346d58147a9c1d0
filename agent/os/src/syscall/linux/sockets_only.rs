//! A seccomp filter that lets a process use sockets, and almost nothing else. The process can keep
//! using its open sockets, accept connections, and receive sockets from another process.
//!
//! An attacker who takes it over cannot open a file, start a program, or connect to anything.

use super::filter::{
    ARCHITECTURE, FIRST_ARGUMENT, Instruction, MACHINE, NUMBER, give, install, jump, load, number,
    refuse,
};
use crate::mappings;
use libc::*;
use std::io;

/// The calls that are allowed with any arguments. The kernel caches such a verdict, so it does not
/// run the filter for these calls.
const ALLOWED: &[&[c_long]] = &[
    &[SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_recvfrom, SYS_recvmsg, SYS_close],
    &[
        SYS_accept4,
        SYS_listen,
        SYS_shutdown,
        SYS_getsockopt,
        SYS_setsockopt,
        SYS_getsockname,
        SYS_getpeername,
    ],
    &[SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_epoll_pwait2, SYS_ppoll, SYS_eventfd2],
    #[cfg(target_arch = "x86_64")]
    &[SYS_epoll_wait, SYS_poll],
    &[SYS_timer_settime],
    &[
        SYS_timerfd_create,
        SYS_timerfd_settime,
        SYS_clock_gettime,
        SYS_gettimeofday,
        SYS_clock_nanosleep,
        SYS_nanosleep,
    ],
    &[SYS_brk, SYS_munmap, SYS_mremap, SYS_madvise, SYS_getrandom],
    // Which of these `File::metadata` uses depends on the C library.
    &[SYS_fstat, SYS_newfstatat, SYS_statx],
    &[
        SYS_futex,
        SYS_sched_yield,
        SYS_sched_getaffinity,
        SYS_set_robust_list,
        RSEQ,
        SYS_getpid,
        SYS_gettid,
    ],
    &[
        SYS_rt_sigaction,
        SYS_rt_sigprocmask,
        SYS_rt_sigreturn,
        SYS_sigaltstack,
        SYS_restart_syscall,
        SYS_exit,
        SYS_exit_group,
    ],
];
/// The crate libc lacks this number for some targets.
const RSEQ: c_long = if cfg!(target_arch = "x86_64") { 334 } else { 293 };
/// The bits of a socket's type that are not flags (linux/net.h).
const SOCK_TYPE_MASK: c_int = 0xf;

/// A condition on an argument of a system call. Only the argument's lower 32 bits count.
enum Argument<'a> {
    OneOf(&'a [c_int]),
    With(c_int),
    Without(c_int),
}

/// Puts all threads of this process under the filter, permanently. Forbidden calls then fail with
/// `EPERM`.
///
/// # Errors
/// The kernel has no seccomp(2).
pub fn confine_to_sockets() -> io::Result<()> {
    // Cache the binary's address ranges while /proc is still readable. `give_back_memory` needs
    // them later, to unmap code pages.
    let _ = mappings::of_own_binary();
    rustix::thread::set_no_new_privs(true)?;
    install(&filter(std::process::id().cast_signed()), SECCOMP_FILTER_FLAG_TSYNC)
}

/// Builds the seccomp program that confines a process to the sockets that it has or is given. It
/// allows the calls in `ALLOWED`, and a few others with harmless arguments. Other calls fail with
/// `EPERM`, or with `ENOSYS` for clone3(2) and foreign architectures.
fn filter(own_pid: c_int) -> Vec<Instruction> {
    use Argument::{OneOf, With, Without};

    // The calls that are allowed only with certain arguments: the call, the argument's position,
    // and the condition.
    let limited = [
        // With this flag, sending connects a socket.
        (SYS_sendto, 3, Without(MSG_FASTOPEN)),
        (SYS_sendmsg, 2, Without(MSG_FASTOPEN)),
        // Forbid the type bits of datagram sockets, which could send to any address.
        (SYS_socketpair, 1, Without(SOCK_TYPE_MASK & !(SOCK_STREAM | SOCK_SEQPACKET))),
        (SYS_mmap, 2, Without(PROT_EXEC)),
        (SYS_mprotect, 2, Without(PROT_EXEC)),
        (SYS_ioctl, 1, OneOf(&[FIONBIO as _, FIONREAD as _, TIOCOUTQ as _])),
        (SYS_fcntl, 1, OneOf(&[F_GETFD, F_SETFD, F_GETFL, F_SETFL, F_DUPFD_CLOEXEC])),
        (SYS_clone, 0, With(CLONE_THREAD)),
        (SYS_prctl, 0, OneOf(&[PR_SET_NAME])),
        // The pid 0 means this process.
        (SYS_prlimit64, 0, OneOf(&[0])),
        // abort(3), in glibc and in musl.
        (SYS_tgkill, 0, OneOf(&[own_pid])),
        (SYS_tkill, 1, OneOf(&[SIGABRT])),
    ];

    // Refuse calls of any architecture but this machine's. The last two arguments of `jump` say how
    // many instructions to skip if the test is true, and if it is false.
    let mut program =
        vec![load(ARCHITECTURE), jump(BPF_JEQ, MACHINE, 1, 0), refuse(ENOSYS), load(NUMBER)];
    for (call, position, argument) in limited {
        // For this call, load the argument and check it. For any other call, skip both.
        let check = check_argument(&argument);
        let skipped = u8::try_from(check.len() + 1).expect("it is short");
        program
            .extend([jump(BPF_JEQ, number(call), 0, skipped), load(FIRST_ARGUMENT + 8 * position)]);
        program.extend(check);
    }
    program.extend(ALLOWED.iter().copied().flatten().flat_map(|call| allow_if(number(*call))));
    // A filter cannot read the flags of clone3(2). After ENOSYS, glibc uses clone(2).
    program.extend([jump(BPF_JEQ, number(SYS_clone3), 0, 1), refuse(ENOSYS), refuse(EPERM)]);
    program
}

/// Returns instructions that allow the call if the loaded argument meets the condition, and refuse
/// it otherwise.
fn check_argument(argument: &Argument) -> Vec<Instruction> {
    // `jump(BPF_JSET, bits, a, b)` skips `a` instructions if any of the bits is set, and otherwise
    // `b`. `give` returns a verdict. Skipping it leads to the refusal at the end.
    let mut verdict = match argument {
        Argument::OneOf(values) => {
            values.iter().flat_map(|value| allow_if(value.cast_unsigned())).collect()
        }
        Argument::With(flag) => {
            vec![jump(BPF_JSET, flag.cast_unsigned(), 0, 1), give(SECCOMP_RET_ALLOW)]
        }
        Argument::Without(flags) => {
            vec![jump(BPF_JSET, flags.cast_unsigned(), 1, 0), give(SECCOMP_RET_ALLOW)]
        }
    };
    verdict.push(refuse(EPERM));
    verdict
}

fn allow_if(value: u32) -> [Instruction; 2] {
    [jump(BPF_JEQ, value, 0, 1), give(SECCOMP_RET_ALLOW)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use async_io::{Async, Timer};
    use futures_lite::{AsyncWriteExt, future::block_on};
    use std::{
        env,
        fs::File,
        net::{TcpListener, TcpStream},
        os::unix::{
            net::{UnixDatagram, UnixStream},
            process::{CommandExt, ExitStatusExt},
        },
        process::Command,
        sync::mpsc,
        thread,
        time::Duration,
    };

    #[test]
    fn a_confined_process_serves_its_sockets_and_reaches_nothing_else() {
        // The filter would confine the other tests too, so this one starts itself again.
        if env::var_os("DISCO_CONFINED").is_some() {
            confined().expect("these calls are allowed");
            println!("confined to the end");
            std::process::abort();
        }
        let mut again = Command::new(env::current_exe().expect("/proc is there"));
        let ended = again
            .args(["a_confined_process_serves", "--nocapture"])
            .env("DISCO_CONFINED", "1")
            .output()
            .expect("it starts");
        assert!(
            String::from_utf8_lossy(&ended.stdout).contains("confined to the end"),
            "{ended:?}"
        );
        assert_eq!(ended.status.signal(), Some(SIGABRT));
    }

    fn confined() -> io::Result<()> {
        crate::syscall::set_soft_limit(crate::syscall::Resource::Core, Some(0))?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let file = tempfile::tempfile()?;
        let visitor = TcpStream::connect(listener.local_addr()?)?;
        let (go, wait) = mpsc::channel::<()>();
        let older_thread =
            thread::spawn(move || wait.recv().err().and_then(|_| File::open("/dev/null").err()));
        confine_to_sockets()?;
        drop(go);

        block_on(async {
            let (mut accepted, _) = Async::new(listener.try_clone()?)?.accept().await?;
            accepted.get_ref().set_nodelay(true)?;
            Timer::after(Duration::from_millis(1)).await;
            accepted.write_all(b"hello").await
        })?;
        assert_eq!(io::read_to_string(&visitor)?, "hello");
        UnixStream::pair()?;
        file.metadata()?;
        super::super::memory::release_code_pages()?;

        // SAFETY: a new mapping at an address of the kernel's choice, which nothing uses.
        let code = unsafe {
            mmap(std::ptr::null_mut(), 1, PROT_READ | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
        };
        let refused = [
            ("executable memory", (code == MAP_FAILED).then(io::Error::last_os_error)),
            ("open", older_thread.join().expect("it does not panic")),
            ("socket", TcpListener::bind("127.0.0.1:0").err()),
            (
                "connect",
                rustix::net::connect(&visitor, &listener.local_addr()?).err().map(Into::into),
            ),
            ("datagrams", UnixDatagram::pair().err()),
            ("fork", Command::new("/bin/true").status().err()),
            ("exec", Some(Command::new("/bin/false").exec())),
        ];
        for (call, error) in refused {
            assert_eq!(error.and_then(|error| error.raw_os_error()), Some(EPERM), "{call}");
        }
        Ok(())
    }
}
