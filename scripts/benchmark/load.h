/* The interface between a load generator, load.c or replay.c, and its protocol, load_iscsi.c or load_nbd.c. */
#include <stdbool.h>
#include <stdint.h>
#include <time.h>

enum { RESPONSE_TIMEOUT_MS = 60000 };

extern struct options {
    double seconds;      /* stop after this time... */
    long count;          /* ...or after this number of reads and writes; 0 for no limit */
    double tick_seconds; /* if not 0, trace the run: count the completions in each tick of this length */
    long depth;          /* commands in flight, in all sessions together */
    long sessions;       /* iSCSI only; each has its own initiator name */
    long length;         /* bytes per command */
    long span;           /* bytes at the start of the volume that the commands address */
    long write_percent;  /* the other commands are reads */
    bool is_sequential;
    bool is_flushed;     /* follow each command with a flush, as a database does with its log */
    bool is_fua;
    bool is_reserved;    /* iSCSI only; hold a Write Exclusive, Registrants Only reservation, as fence_scsi does */
} options;

/* One position in the queue. It has at most one command in flight. */
struct slot {
    long number;
    double sent_at;
    bool is_flushing;
    bool is_fua;
    long length;
    unsigned char *data;
};

static inline double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* The functions of the protocol. They exit with 1 if anything fails. */
void open_volume(const char *url, const char *initiator_name);
void send_transfer(struct slot *slot, bool is_write, uint64_t offset);
void send_flush(struct slot *slot);
void wait_for_responses(void); /* calls complete() for each response */
void close_volume(void);

void complete(struct slot *slot);
void send_next(struct slot *slot); /* instead of complete(), for a command that does not count */
