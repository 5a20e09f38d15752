// Blocking TCP sockets on loopback, without Nagle's algorithm.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

// Returns the result of a system call, or exits if it is negative.
static long must(long result, const char *action) {
    if (result >= 0) return result;
    perror(action);
    exit(1);
}

static struct sockaddr_in address_of(const char *host, const char *port) {
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr.s_addr = inet_addr(host)};
}

static int with_option(int socket, int level, int option) {
    must(setsockopt(socket, level, option, &(int){1}, sizeof(int)), "setsockopt");
    return socket;
}

static int listen_on(const char *host, const char *port) {
    struct sockaddr_in address = address_of(host, port);
    int listener = with_option(socket(AF_INET, SOCK_STREAM, 0), SOL_SOCKET, SO_REUSEADDR);
    must(bind(listener, (struct sockaddr *)&address, sizeof address), port);
    must(listen(listener, 1024), port);
    return listener;
}

static int accept_from(int listener) {
    return with_option(must(accept(listener, NULL, NULL), "accept"), IPPROTO_TCP, TCP_NODELAY);
}

// Returns -1 if nothing listens there.
static int connect_to(const char *host, const char *port) {
    struct sockaddr_in address = address_of(host, port);
    int stream = with_option(socket(AF_INET, SOCK_STREAM, 0), IPPROTO_TCP, TCP_NODELAY);
    if (connect(stream, (struct sockaddr *)&address, sizeof address) == 0) return stream;
    close(stream);
    return -1;
}

// A blocking socket takes all bytes unless it is closed, which the next read reports.
static void send_all(int socket, const void *bytes, size_t length) {
    (void)send(socket, bytes, length, MSG_NOSIGNAL);
}
