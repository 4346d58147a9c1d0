// A library that shows the children of its process a later date, while the machine's clock stays as it is.
//
// Static programs ignore LD_PRELOAD. So a seccomp filter passes their clock_gettime(CLOCK_REALTIME) to a thread of this process, see
// seccomp_unotify(2). Programs normally read the clock in the vDSO, without a system call. So the filter also stops each new program
// at its arch_prctl(2), and the thread changes that program's private copy of the vDSO, as a debugger would. This is for x86_64 only.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/auxv.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static _Atomic long seconds_ahead;
static int listener;
// Where clock_gettime is within the vDSO.
static long function_offset;

static int open_in_proc(int pid, const char *name, int flags) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/%s", pid, name);
    return open(path, flags | O_CLOEXEC);
}

static void use_system_call(int pid) {
    // mov eax, SYS_clock_gettime; syscall; ret
    static const unsigned char code[] = {0xb8, SYS_clock_gettime, 0, 0, 0, 0x0f, 0x05, 0xc3};
    int auxv = open_in_proc(pid, "auxv", O_RDONLY), memory = open_in_proc(pid, "mem", O_WRONLY);

    Elf64_auxv_t entry;
    while (read(auxv, &entry, sizeof entry) == sizeof entry) {
        if (entry.a_type == AT_SYSINFO_EHDR) pwrite(memory, code, sizeof code, entry.a_un.a_val + function_offset);
    }
    close(auxv);
    close(memory);
}

static void write_date(int pid, void *address) {
    struct timeval real;
    gettimeofday(&real, NULL);
    struct timespec later = {real.tv_sec + seconds_ahead, real.tv_usec * 1000};
    struct iovec from = {&later, sizeof later}, to = {address, sizeof later};
    process_vm_writev(pid, &from, 1, &to, 1, 0);
}

static void *answer_calls(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) continue;

        struct seccomp_notif_resp answer = {.id = call.id};
        if (call.data.nr == SYS_arch_prctl) {
            use_system_call(call.pid);
            answer.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        } else {
            write_date(call.pid, (void *)call.data.args[1]);
        }
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
    }
    return unused;
}

// Applies to the calling thread and its later children. Returns 0 on success.
int intercept_clock(void) {
    void *function = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    if (!function) return -1;
    function_offset = (long)function - getauxval(AT_SYSINFO_EHDR);

    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_arch_prctl, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_clock_gettime, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[0])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, CLOCK_REALTIME, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // The second flag keeps a signal from ending the call while its result is being written.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);

    pthread_t thread;
    return listener < 0 ? -1 : pthread_create(&thread, NULL, answer_calls, NULL);
}

// Takes seconds since 1970. The time runs on from there.
void show_date(long seconds) {
    struct timeval real;
    gettimeofday(&real, NULL);
    seconds_ahead = seconds - real.tv_sec;
}
