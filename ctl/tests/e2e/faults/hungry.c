// Stands in for an interpreter with a heap and a large program file.
//
//     hungry CODE            runs some of the file CODE, and ends
//     hungry CODE MB [KB]    takes MB of memory, and then leaks KB ten times a second
//
// Without KB it rests until SIGUSR1, and then keeps using all of its memory.
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

static volatile char *take(long bytes) {
    volatile char *heap = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (long at = 0; at < bytes; at += 4096) heap[at] = 1;
    return heap;
}

static void run(volatile char *code, long size) {
    for (int place = 0; place < 32; place++) (void)code[random() % size];
}

static void wake(int number) { (void)number; }

int main(int count, char **words) {
    int file = open(words[1], O_RDONLY);
    long size = lseek(file, 0, SEEK_END);
    char *code = mmap(0, size, PROT_READ | PROT_EXEC, MAP_PRIVATE, file, 0);
    srandom(getpid());
    run(code, size);
    if (count == 2) return 0;
    long held = atol(words[2]) << 20;
    volatile char *heap = take(held);
    if (count == 3) {
        signal(SIGUSR1, wake);
        pause();
        for (;;) run(heap, held);
    }
    for (;;) {
        take(atol(words[3]) << 10);
        run(code, size);
        usleep(100000);
    }
}
