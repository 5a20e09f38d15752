// The floor: the least work with which three processes can acknowledge a synced, replicated write. It
// bounds the speed of any such store on a machine. It has no keys, no elections and no recovery.
//
//   floor FILE PORT                          a follower
//   floor FILE PORT FOLLOWER FOLLOWER        the leader, given its followers' ports
//
// The leader collects the requests that have arrived, sends their bytes to both followers, and syncs them
// itself. Once one follower has synced them too, it answers each with +OK, and starts the next round.

#include "loopback.h"

#include <fcntl.h>
#include <poll.h>
#include <stdint.h>
#include <string.h>
#include <sys/epoll.h>

#define LOG_BYTES (64 << 20)
#define INPUT_BYTES (64 << 10)
#define EVENTS_MAX 256

struct client {
    int socket;
    size_t length;     // of the incomplete request in `input`
    size_t unanswered; // requests in this round
    char input[INPUT_BYTES];
};

static char round_bytes[EVENTS_MAX * INPUT_BYTES];
static int log_file;
static off_t log_end;

// Writes the whole file in advance, so that later syncs have no metadata to update.
static void open_log(const char *path) {
    log_file = must(open(path, O_CREAT | O_WRONLY, 0600), path);
    for (off_t at = 0; at < LOG_BYTES; at += 4096) must(pwrite(log_file, round_bytes, 4096, at), path);
    must(fsync(log_file), path);
}

static void persist(size_t length) {
    if (log_end + length > LOG_BYTES) log_end = 0;
    log_end += must(pwrite(log_file, round_bytes, length, log_end), "write the log");
    must(fdatasync(log_file), "sync the log");
}

// Acknowledges each read with the total number of bytes that are synced.
static void follow(int listener) {
    int leader = accept_from(listener);
    uint64_t synced = 0;
    for (ssize_t length; (length = read(leader, round_bytes, sizeof round_bytes)) > 0;) {
        persist(length);
        synced += length;
        send_all(leader, &synced, sizeof synced);
    }
}

// Returns the end of the RESP array of bulk strings at `at`, or NULL if it is incomplete.
static const char *end_of_request(const char *at, const char *end) {
    for (long parts = 1; parts > 0; parts--) {
        const char *line_end = memchr(at, '\n', end - at);
        if (!line_end) return NULL;
        long number = strtol(at + 1, NULL, 10), payload = *at == '*' ? 0 : number + 2;
        if (*at == '*') parts += number;
        if (payload < 0 || payload > end - line_end - 1) return NULL;
        at = line_end + 1 + payload;
    }
    return at;
}

// Moves a client's complete requests to `out`. Returns their size, or -1 if the client has left.
static ssize_t receive(struct client *client, char *out) {
    ssize_t count = read(client->socket, client->input + client->length, INPUT_BYTES - client->length);
    if (count <= 0) return -1;
    const char *rest = client->input, *end = rest + client->length + count;
    for (const char *next; (next = end_of_request(rest, end)); rest = next) client->unanswered++;
    size_t complete = rest - client->input;
    memcpy(out, client->input, complete);
    client->length = end - rest;
    memmove(client->input, rest, client->length);
    return complete;
}

static void wait_for_one(struct pollfd followers[2], uint64_t sent) {
    for (uint64_t synced = 0; synced < sent;) {
        must(poll(followers, 2, -1), "poll");
        for (int i = 0; i < 2; i++) {
            if (!followers[i].revents) continue;
            uint64_t totals[256];
            ssize_t count = read(followers[i].fd, totals, sizeof totals) / (ssize_t)sizeof *totals;
            must(count - 1, "read an acknowledgement");
            if (totals[count - 1] > synced) synced = totals[count - 1];
        }
    }
}

static void watch(int poller, int socket, struct client *client) {
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = client};
    must(epoll_ctl(poller, EPOLL_CTL_ADD, socket, &event), "epoll_ctl");
}

static void lead(int listener, char *const ports[2]) {
    static char replies[5 * INPUT_BYTES];
    for (size_t at = 0; at < sizeof replies; at += 5) memcpy(replies + at, "+OK\r\n", 5);
    struct pollfd followers[2] = {{.events = POLLIN}, {.events = POLLIN}};
    for (int i = 0; i < 2; i++) {
        while ((followers[i].fd = connect_to("127.0.0.1", ports[i])) < 0) usleep(20000);
    }
    int poller = must(epoll_create1(0), "epoll_create1");
    watch(poller, listener, NULL);
    for (uint64_t sent = 0;;) {
        struct epoll_event events[EVENTS_MAX];
        struct client *waiting[EVENTS_MAX];
        size_t length = 0, clients = 0;
        for (int i = 0, count = epoll_wait(poller, events, EVENTS_MAX, -1); i < count; i++) {
            struct client *client = events[i].data.ptr;
            ssize_t bytes = client ? receive(client, round_bytes + length) : 0;
            if (!client) {
                client = calloc(1, sizeof *client);
                watch(poller, client->socket = accept_from(listener), client);
            } else if (bytes < 0) {
                close(client->socket);
                free(client);
            } else if (bytes > 0) {
                length += bytes;
                waiting[clients++] = client;
            }
        }
        if (!length) continue;
        for (int i = 0; i < 2; i++) send_all(followers[i].fd, round_bytes, length);
        persist(length);
        wait_for_one(followers, sent += length);
        for (size_t i = 0; i < clients; i++) {
            send_all(waiting[i]->socket, replies, 5 * waiting[i]->unanswered);
            waiting[i]->unanswered = 0;
        }
    }
}

int main(int argc, char **argv) {
    if (argc != 3 && argc != 5) {
        fputs("usage: floor FILE PORT [FOLLOWER FOLLOWER]\n", stderr);
        return 2;
    }
    open_log(argv[1]);
    int listener = listen_on("127.0.0.1", argv[2]);
    if (argc == 3) follow(listener);
    else lead(listener, argv + 3);
}
