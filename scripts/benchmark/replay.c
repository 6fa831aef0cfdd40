/* A load generator that replays a trace of SCSI commands as fast as their dependencies allow. Link it with
 * load_iscsi.c. command_traces.py describes the trace, which must have no comments here.
 *
 * Usage: replay URL INITIATOR_NAME TRACE_FILE
 *
 * Prints the elapsed seconds. Exits with 1 if a command fails.
 */
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "load.h"

enum { BLOCK_BYTES = 512, MAX_COMMANDS = 1 << 16, MAX_WRITE_BYTES = 4 << 20 };

struct options options = {.sessions = 1};

static struct command {
    char operation[8];
    long lba;
    long first_dependent; /* the number of the first command that must wait for this one */
    long dependencies;    /* the commands in flight whose first dependent is this one */
    struct slot slot;
} commands[MAX_COMMANDS + 1];
static long count, in_flight;

/* Each write starts at another byte of this buffer, so that it changes the blocks that it overwrites. */
static unsigned char data[MAX_WRITE_BYTES + MAX_COMMANDS];

static void read_trace(const char *path) {
    FILE *file = fopen(path, "r");
    if (!file)
        err(2, "%s", path);
    for (; !feof(file); count++) {
        struct command *command = &commands[count];
        long blocks, overlap;
        int fields = fscanf(file, "%7s %ld %ld %ld ", command->operation, &command->lba, &blocks, &overlap);
        if (fields != 4 || count + overlap >= MAX_COMMANDS)
            errx(2, "%s: line %ld is invalid, or the trace is too long", path, count + 1);
        command->first_dependent = count + overlap + 1;
        command->slot = (struct slot){.number = count, .data = data + count, .length = blocks * BLOCK_BYTES};
        command->slot.is_fua = strcmp(command->operation, "fua") == 0;
    }
    fclose(file);
}

void send_next(struct slot *slot) {
    struct command *command = &commands[slot->number];
    uint64_t offset = command->lba * BLOCK_BYTES;
    if (strcmp(command->operation, "flush") == 0)
        send_flush(slot);
    else if (slot->length <= MAX_WRITE_BYTES)
        send_transfer(slot, strcmp(command->operation, "read") != 0, offset);
    else
        errx(2, "line %ld: the transfer is too long", slot->number + 1);
}

void complete(struct slot *slot) {
    commands[commands[slot->number].first_dependent].dependencies--;
    in_flight--;
}

/* Send the commands in their order, and return the elapsed seconds. */
static double run(void) {
    double started = now();
    for (struct command *command = commands; command < commands + count; command++) {
        while (command->dependencies)
            wait_for_responses();
        commands[command->first_dependent].dependencies++;
        in_flight++;
        send_next(&command->slot);
    }
    while (in_flight)
        wait_for_responses();
    return now() - started;
}

int main(int argc, char **argv) {
    if (argc != 4)
        errx(2, "usage: replay URL INITIATOR_NAME TRACE_FILE");
    read_trace(argv[3]);
    srandom(getpid());
    for (size_t byte = 0; byte < sizeof data; byte++)
        data[byte] = random();

    open_volume(argv[1], argv[2]);
    printf("%f\n", run());
    close_volume();
    return 0;
}
