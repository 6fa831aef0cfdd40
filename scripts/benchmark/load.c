/* A load generator in C, so that the client is independent of pairvol and cheaper than any target. Link it with
 * load_iscsi.c or load_nbd.c.
 *
 * Usage: load URL INITIATOR_NAME NAME=VALUE...
 *
 * Every field of struct options must be given; programs.py does that. Prints the line "started" before the first read
 * or write, and their IOPS and latencies as JSON after the last. Exits with 1 if a command fails.
 *
 * A traced run also ends when a line arrives on standard input. It prints the completions of each tick instead of the
 * JSON, one number per line.
 */
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "load.h"

enum { MAX_SAMPLES = 1 << 22 };

struct options options;
static long sent, completed, finished_slots;
static double started, deadline, latencies[MAX_SAMPLES];
static long *completions_by_tick, last_tick;

static double option(char **arguments, const char *name) {
    size_t length = strlen(name);
    for (; *arguments; arguments++)
        if (strncmp(*arguments, name, length) == 0 && (*arguments)[length] == '=')
            return atof(*arguments + length + 1);
    fprintf(stderr, "%s=VALUE is missing\n", name);
    exit(2);
}

static void parse_options(char **arguments) {
    options = (struct options){
        .seconds = option(arguments, "seconds"),
        .count = option(arguments, "count"),
        .tick_seconds = option(arguments, "tick_seconds"),
        .depth = option(arguments, "depth"),
        .sessions = option(arguments, "sessions"),
        .length = option(arguments, "length"),
        .span = option(arguments, "span"),
        .write_percent = option(arguments, "write_percent"),
        .is_sequential = option(arguments, "is_sequential"),
        .is_flushed = option(arguments, "is_flushed"),
        .is_fua = option(arguments, "is_fua"),
        .is_reserved = option(arguments, "is_reserved"),
    };
}

/* Send the slot's next read or write, unless the run is over. */
void send_next(struct slot *slot) {
    slot->sent_at = now();
    if ((sent >= options.depth && slot->sent_at >= deadline) || (options.count && sent == options.count)) {
        finished_slots++;
        return;
    }
    long position = (options.is_sequential ? sent : random()) % (options.span / options.length);
    sent++;
    send_transfer(slot, random() % 100 < options.write_percent, position * options.length);
}

/* Count a completion in its tick. Once per tick, end the run if standard input has a line. */
static void trace(double time) {
    if (time >= deadline)
        return;
    long tick = (time - started) / options.tick_seconds;
    completions_by_tick[tick]++;
    if (tick != last_tick && poll(&(struct pollfd){.fd = STDIN_FILENO, .events = POLLIN}, 1, 0) > 0)
        deadline = time;
    last_tick = tick;
}

void complete(struct slot *slot) {
    if (!slot->is_flushing) {
        double time = now();
        latencies[completed++ % MAX_SAMPLES] = time - slot->sent_at;
        if (options.tick_seconds)
            trace(time);
    }
    slot->is_flushing = options.is_flushed && !slot->is_flushing;
    if (slot->is_flushing)
        send_flush(slot);
    else
        send_next(slot);
}

/* Keep the queue full until the run is over, and return the elapsed seconds. */
static double run(void) {
    struct slot *slots = calloc(options.depth, sizeof *slots);
    for (long i = 0; i < options.depth; i++) {
        slots[i] = (struct slot){.number = i, .length = options.length, .is_fua = options.is_fua};
        slots[i].data = malloc(options.length);
        for (long byte = 0; byte < options.length; byte++)
            slots[i].data[byte] = random();
    }
    if (options.tick_seconds)
        completions_by_tick = calloc(options.seconds / options.tick_seconds + 2, sizeof *completions_by_tick);
    puts("started");
    started = now();
    deadline = started + options.seconds;
    for (long i = 0; i < options.depth; i++)
        send_next(&slots[i]);
    while (finished_slots < options.depth)
        wait_for_responses();
    return now() - started;
}

static int ascending(const void *left, const void *right) {
    double a = *(const double *)left, b = *(const double *)right;
    return (a > b) - (a < b);
}

static void print_result(double seconds) {
    long samples = completed < MAX_SAMPLES ? completed : MAX_SAMPLES;
    qsort(latencies, samples, sizeof *latencies, ascending);
    printf("{\"iops\": %.1f, \"median_us\": %.0f, \"p99_us\": %.0f}\n",
           completed / seconds, latencies[samples / 2] * 1e6, latencies[samples * 99 / 100] * 1e6);
}

static void print_trace(void) {
    for (long tick = 0; tick <= last_tick; tick++)
        printf("%ld\n", completions_by_tick[tick]);
}

int main(int argc, char **argv) {
    if (argc < 3) {
        fprintf(stderr, "usage: load URL INITIATOR_NAME NAME=VALUE...\n");
        return 2;
    }
    parse_options(argv + 3);
    srandom(getpid()); /* a second run must not find the blocks of the first in a cache */
    setlinebuf(stdout);
    open_volume(argv[1], argv[2]);
    double seconds = run();
    if (options.tick_seconds)
        print_trace();
    else
        print_result(seconds);
    close_volume();
    return 0;
}
