// A library for LD_PRELOAD that slows down a process's clocks, from the moment it receives SIGUSR2.
//
// Valgrind slows down a node about 50 times, but not its timers. A node under valgrind would therefore
// run 50 times as many timers per operation as it does in production, and more on a slower machine.
// Until the signal the clocks are real, so that a cluster starts as quickly as usual.

#define _GNU_SOURCE
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SLOWDOWN = 50, SECOND = 1000000000 };

// The length of every timed sleep in real ms, which is 1 ms of slow time. Longer sleeps are cut short,
// because valgrind answers a request for its counters only while the node runs.
enum { SLEEP = SLOWDOWN };

// Each clock's reading at the signal, in ns. Zero if the clock is not slowed down.
static _Atomic uint64_t slow_since[CLOCK_BOOTTIME + 1];

static uint64_t nanoseconds(const struct timespec *time) {
    return (uint64_t)time->tv_sec * SECOND + time->tv_nsec;
}

static void slow_down(int signal) {
    const clockid_t clocks[] = {CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_BOOTTIME};
    for (size_t i = 0; i < sizeof clocks / sizeof *clocks; i++) {
        struct timespec now;
        syscall(SYS_clock_gettime, clocks[i], &now);
        slow_since[clocks[i]] = nanoseconds(&now);
    }
}

__attribute__((constructor)) static void install(void) { signal(SIGUSR2, slow_down); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = syscall(SYS_clock_gettime, clock, time);
    uint64_t since = (unsigned)clock <= CLOCK_BOOTTIME ? slow_since[clock] : 0;
    if (since && nanoseconds(time) > since) {
        uint64_t slow = since + (nanoseconds(time) - since) / SLOWDOWN;
        *time = (struct timespec){slow / SECOND, slow % SECOND};
    }
    return status;
}

// Tokio waits for its timers here, and waits again if it wakes up too early.
int epoll_wait(int epoll, struct epoll_event *events, int count, int ms) {
    if (ms > 0 && slow_since[CLOCK_MONOTONIC]) ms = SLEEP;
    return epoll_pwait(epoll, events, count, ms, NULL);
}
