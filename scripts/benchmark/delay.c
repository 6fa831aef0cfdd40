/* A TCP relay on loopback that delays every byte by a fixed time in each direction, without limiting the bandwidth.
 *
 * Usage: delay LISTEN_PORT TARGET_PORT ONE_WAY_MICROSECONDS
 *
 * netem would need root, and the timers of asyncio (LinkProxy) are too coarse for a delay of one millisecond.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { CHUNK_BYTES = 256 << 10, MAX_CHUNKS = 256, NS_PER_SECOND = 1000000000 };

struct chunk {
    long long due_ns;
    ssize_t length;
    char data[CHUNK_BYTES];
};

/* One direction of a connection. Its delayed data is in a ring, from chunks[delivered] to chunks[received]. */
struct direction {
    int source, destination;
    unsigned long received, delivered;
    struct chunk chunks[MAX_CHUNKS];
};

static long long delay_ns;

static long long now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (long long)time.tv_sec * NS_PER_SECOND + time.tv_nsec;
}

/* Deliver the oldest chunk if it is due, or else wait for that time or for more data. Return false at end of stream. */
static bool step(struct direction *way) {
    unsigned long queued = way->received - way->delivered;
    struct chunk *oldest = &way->chunks[way->delivered % MAX_CHUNKS];
    long long wait_ns = queued ? oldest->due_ns - now_ns() : 0;
    if (queued && wait_ns <= 0) {
        way->delivered++;
        return send(way->destination, oldest->data, oldest->length, MSG_NOSIGNAL) == oldest->length;
    }

    struct pollfd source = {.fd = queued < MAX_CHUNKS ? way->source : -1, .events = POLLIN};
    struct timespec timeout = {wait_ns / NS_PER_SECOND, wait_ns % NS_PER_SECOND};
    if (ppoll(&source, 1, queued ? &timeout : NULL, NULL) < 1)
        return true;
    struct chunk *newest = &way->chunks[way->received++ % MAX_CHUNKS];
    newest->length = read(way->source, newest->data, CHUNK_BYTES);
    newest->due_ns = now_ns() + delay_ns;
    return newest->length > 0;
}

static void *relay(void *argument) {
    struct direction *way = argument;
    while (step(way))
        continue;
    shutdown(way->destination, SHUT_RDWR); /* also ends the opposite direction */
    close(way->source);
    close(way->destination);
    free(way);
    return NULL;
}

static void start_relay(int source, int destination) {
    struct direction *way = calloc(1, sizeof *way);
    pthread_t thread;
    way->source = dup(source);
    way->destination = dup(destination);
    setsockopt(destination, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    pthread_create(&thread, NULL, relay, way);
    pthread_detach(thread);
}

static struct sockaddr_in loopback(const char *port) {
    return (struct sockaddr_in){AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}};
}

int main(int argc, char **argv) {
    if (argc != 4) {
        fprintf(stderr, "usage: delay LISTEN_PORT TARGET_PORT ONE_WAY_MICROSECONDS\n");
        return 2;
    }
    struct sockaddr_in own = loopback(argv[1]), target = loopback(argv[2]);
    delay_ns = atoll(argv[3]) * 1000;
    prctl(PR_SET_TIMERSLACK, 1000); /* by default, a timer may be 50 microseconds late */

    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&own, sizeof own) != 0 || listen(listener, 16) != 0) {
        perror("cannot listen");
        return 1;
    }
    puts("ready");
    fflush(stdout);
    for (;;) {
        int client = accept(listener, NULL, NULL), server = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(server, (struct sockaddr *)&target, sizeof target) == 0) {
            start_relay(client, server);
            start_relay(server, client);
        }
        close(client);
        close(server);
    }
}
