/* Makes a node's threads slow on request. It is loaded before libc (LD_PRELOAD).
 *
 * "ECHO turn", "ECHO spin" and "ECHO loop" make the receiving thread compute for 500 ms, for 2 s
 * and forever. "ECHO hang" blocks it forever. A thread's first sync after a write of 16 MiB takes
 * 1.5 s. */
#define _GNU_SOURCE
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static __thread int has_written_much;

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

ssize_t recv(int socket, void *bytes, size_t room, int flags) {
    ssize_t length = syscall(SYS_recvfrom, socket, bytes, room, flags, NULL, NULL);
    if (length >= 9 && !memcmp(bytes, "ECHO spin", 9))
        for (long end = now_ms() + 2000; now_ms() < end;) continue;
    if (length >= 9 && !memcmp(bytes, "ECHO turn", 9))
        for (long end = now_ms() + 500; now_ms() < end;) continue;
    if (length >= 9 && !memcmp(bytes, "ECHO hang", 9))
        for (;;) pause();
    if (length >= 9 && !memcmp(bytes, "ECHO loop", 9))
        for (;;) now_ms();
    return length;
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    has_written_much |= length >= 16 << 20;
    return syscall(SYS_pwrite64, file, bytes, length, offset);
}

int fdatasync(int file) {
    if (has_written_much) usleep(1500 * 1000);
    has_written_much = 0;
    return syscall(SYS_fdatasync, file);
}
