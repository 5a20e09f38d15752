// A TCP relay that delays each direction, like the network between availability zones.
//
//   delay MICROSECONDS PORT    relays 127.0.0.2:PORT to 127.0.0.1:PORT
//
// Unlike `tc netem`, it needs no privileges. Each direction of a connection is served by its own process.

#include "loopback.h"

#include <poll.h>
#include <signal.h>
#include <sys/prctl.h>
#include <time.h>

#define PIECES_MAX 256
#define SECOND 1000000000LL

// A ring of the bytes that are on their way.
static struct piece {
    long long due;
    ssize_t length; // at most 0 at the end of the stream
    char bytes[64 << 10];
} pieces[PIECES_MAX];

static long long nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND + now.tv_nsec;
}

static void relay(int from, int to, long long delay) {
    int is_open = 1;
    for (size_t sent = 0, received = 0;;) {
        struct piece *oldest = sent < received ? &pieces[sent % PIECES_MAX] : NULL;
        long long left = oldest ? oldest->due - nanoseconds() : SECOND;
        if (left <= 0) {
            if (oldest->length <= 0) break;
            send_all(to, oldest->bytes, oldest->length);
            // Starting again at the first piece keeps the ring in the cache.
            if (++sent == received) sent = received = 0;
            continue;
        }
        struct pollfd input = {.fd = is_open && received - sent < PIECES_MAX ? from : -1, .events = POLLIN};
        if (ppoll(&input, 1, &(struct timespec){left / SECOND, left % SECOND}, NULL) > 0) {
            struct piece *newest = &pieces[received++ % PIECES_MAX];
            newest->length = read(from, newest->bytes, sizeof newest->bytes);
            newest->due = nanoseconds() + delay;
            is_open = newest->length > 0;
        }
    }
    shutdown(to, SHUT_WR);
}

int main(int argc, char **argv) {
    if (argc != 3) {
        fputs("usage: delay MICROSECONDS PORT\n", stderr);
        return 2;
    }
    // Timers are otherwise up to 50 us late.
    prctl(PR_SET_TIMERSLACK, 1);
    signal(SIGCHLD, SIG_IGN);
    for (int listener = listen_on("127.0.0.2", argv[2]);;) {
        int ends[2] = {accept_from(listener), connect_to("127.0.0.1", argv[2])};
        for (int i = 0; i < 2 && ends[1] >= 0; i++) {
            if (must(fork(), "fork") > 0) continue;
            prctl(PR_SET_PDEATHSIG, SIGKILL);
            relay(ends[i], ends[1 - i], atoll(argv[1]) * 1000);
            return 0;
        }
        close(ends[0]);
        close(ends[1]);
    }
}
