// Makes each sync of a process sleep for SYNC_US microseconds instead, like a network disk that serves many requests
// at once. It is loaded before libc (LD_PRELOAD). A real disk would also limit its operations and bytes per second.
#include <stdlib.h>
#include <time.h>

int fdatasync(int file) {
    long micros = atol(getenv("SYNC_US"));
    struct timespec left = {micros / 1000000, micros % 1000000 * 1000};
    while (nanosleep(&left, &left)) continue;
    return 0;
}

int fsync(int file) { return fdatasync(file); }
