/* An iSCSI load generator on libiscsi, so that the client is independent of pairvol and cheaper than any target.
 *
 * Usage: load URL INITIATOR_NAME NAME=VALUE...
 *
 * Every field of struct options must be given; programs.py does that. Prints the IOPS and latencies of the reads and
 * writes as JSON. Exits with 1 if a command fails.
 */
#include <iscsi/iscsi.h>
#include <iscsi/scsi-lowlevel.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { MAX_SAMPLES = 1 << 22, RESPONSE_TIMEOUT_MS = 60000, RESERVATION_KEY = 1 };

static struct options {
    double seconds;     /* stop after this time... */
    long count;         /* ...or after this number of reads and writes; 0 for no limit */
    long depth;         /* commands in flight */
    long length;        /* bytes per command */
    long span;          /* bytes at the start of the volume that the commands address */
    long write_percent; /* the other commands are reads */
    bool is_sequential;
    bool is_flushed;    /* follow each command with SYNCHRONIZE CACHE, as a database does with its log */
    bool is_fua;
    bool is_reserved;   /* hold a Write Exclusive, Registrants Only reservation, as fence_scsi does */
} options;

/* One position in the queue. It has one command in flight until the run ends. */
struct slot {
    double sent_at;
    unsigned char *data;
};

static struct iscsi_context *session;
static int lun;
static long block_length, in_flight, sent, completed;
static double deadline, latencies[MAX_SAMPLES];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void fail(const char *step) {
    fprintf(stderr, "%s failed: %s\n", step, iscsi_get_error(session));
    exit(1);
}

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
        .depth = option(arguments, "depth"),
        .length = option(arguments, "length"),
        .span = option(arguments, "span"),
        .write_percent = option(arguments, "write_percent"),
        .is_sequential = option(arguments, "is_sequential"),
        .is_flushed = option(arguments, "is_flushed"),
        .is_fua = option(arguments, "is_fua"),
        .is_reserved = option(arguments, "is_reserved"),
    };
}

static void log_in(const char *address, const char *initiator_name) {
    session = iscsi_create_context(initiator_name);
    struct iscsi_url *url = iscsi_parse_full_url(session, address);
    if (!url)
        fail("parsing the URL");
    lun = url->lun;
    iscsi_set_targetname(session, url->target);
    iscsi_set_session_type(session, ISCSI_SESSION_NORMAL);
    iscsi_set_header_digest(session, ISCSI_HEADER_DIGEST_NONE);
    iscsi_set_noautoreconnect(session, 1);
    if (iscsi_full_connect_sync(session, url->portal, lun) != 0)
        fail("login");

    struct scsi_task *task = iscsi_readcapacity16_sync(session, lun);
    if (!task || task->status != SCSI_STATUS_GOOD)
        fail("READ CAPACITY");
    block_length = ((struct scsi_readcapacity16 *)scsi_datain_unmarshall(task))->block_length;
}

static void reserve_out(int action, int type, uint64_t key, uint64_t new_key) {
    struct scsi_persistent_reserve_out_basic keys = {.reservation_key = key, .service_action_reservation_key = new_key};
    struct scsi_task *task = iscsi_persistent_reserve_out_sync(session, lun, action, 0, type, &keys);
    if (!task || task->status != SCSI_STATUS_GOOD)
        fail("PERSISTENT RESERVE OUT");
}

static void count_sent(struct scsi_task *task) {
    if (!task)
        fail("sending a command");
    in_flight++;
}

static void count_completed(int status, struct scsi_task *task) {
    if (status != SCSI_STATUS_GOOD)
        fail("a command");
    scsi_free_scsi_task(task);
    in_flight--;
}

static void send_next(struct slot *slot);

static void on_flushed(struct iscsi_context *unused, int status, void *task, void *slot) {
    count_completed(status, task);
    send_next(slot);
}

static void on_transferred(struct iscsi_context *unused, int status, void *task, void *slot) {
    count_completed(status, task);
    latencies[completed++ % MAX_SAMPLES] = now() - ((struct slot *)slot)->sent_at;
    if (options.is_flushed)
        count_sent(iscsi_synchronizecache10_task(session, lun, 0, 0, 0, 0, on_flushed, slot));
    else
        send_next(slot);
}

/* Send the slot's next read or write, unless the run is over. */
static void send_next(struct slot *slot) {
    slot->sent_at = now();
    if (sent >= options.depth && slot->sent_at >= deadline)
        return;
    if (options.count && sent == options.count)
        return;
    long position = (options.is_sequential ? sent : random()) % (options.span / options.length);
    uint64_t lba = position * (options.length / block_length);
    sent++;
    if (random() % 100 < options.write_percent)
        count_sent(iscsi_write16_task(session, lun, lba, slot->data, options.length, block_length,
                                      0, 0, options.is_fua, 0, 0, on_transferred, slot));
    else
        count_sent(iscsi_read16_task(session, lun, lba, options.length, block_length,
                                     0, 0, 0, 0, 0, on_transferred, slot));
}

/* Keep the queue full until the run is over, and return the elapsed seconds. */
static double run(void) {
    struct slot *slots = calloc(options.depth, sizeof *slots);
    for (long i = 0; i < options.depth; i++) {
        slots[i].data = malloc(options.length);
        for (long byte = 0; byte < options.length; byte++)
            slots[i].data[byte] = random();
    }
    double started = now();
    deadline = started + options.seconds;
    for (long i = 0; i < options.depth; i++)
        send_next(&slots[i]);
    while (in_flight) {
        struct pollfd socket = {.fd = iscsi_get_fd(session), .events = iscsi_which_events(session)};
        if (poll(&socket, 1, RESPONSE_TIMEOUT_MS) < 1 || iscsi_service(session, socket.revents) != 0)
            fail("waiting for a response");
    }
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

int main(int argc, char **argv) {
    if (argc < 3) {
        fprintf(stderr, "usage: load URL INITIATOR_NAME NAME=VALUE...\n");
        return 2;
    }
    parse_options(argv + 3);
    srandom(getpid()); /* a second run must not find the blocks of the first in a cache */
    log_in(argv[1], argv[2]);
    if (options.is_reserved) {
        int type = SCSI_PERSISTENT_RESERVE_TYPE_WRITE_EXCLUSIVE_REGISTRANTS_ONLY;
        reserve_out(SCSI_PERSISTENT_RESERVE_REGISTER, 0, 0, RESERVATION_KEY);
        reserve_out(SCSI_PERSISTENT_RESERVE_RESERVE, type, RESERVATION_KEY, 0);
    }
    double seconds = run();
    if (options.is_reserved)
        reserve_out(SCSI_PERSISTENT_RESERVE_CLEAR, 0, RESERVATION_KEY, 0);
    iscsi_logout_sync(session);
    print_result(seconds);
    return 0;
}
