// Stands in for an interpreter with a heap and a large program file.
//
//     hungry CODE            runs some of the file CODE, and ends
//     hungry CODE MB [KB]    takes MB of memory, and then leaks KB ten times a second
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

static void take(long bytes) {
    volatile char *heap = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (long at = 0; at < bytes; at += 4096) heap[at] = 1;
}

static void run(volatile char *code, long size) {
    for (int place = 0; place < 32; place++) (void)code[random() % size];
}

int main(int count, char **words) {
    int file = open(words[1], O_RDONLY);
    long size = lseek(file, 0, SEEK_END);
    char *code = mmap(0, size, PROT_READ | PROT_EXEC, MAP_PRIVATE, file, 0);
    srandom(getpid());
    run(code, size);
    if (count == 2) return 0;
    take(atol(words[2]) << 20);
    if (count == 3) return pause();
    for (;;) {
        take(atol(words[3]) << 10);
        run(code, size);
        usleep(100000);
    }
}
