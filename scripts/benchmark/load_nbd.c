/* The load generator's NBD client, on libnbd. */
#include <libnbd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "load.h"

static struct nbd_handle *server;
/* The slots that have a response. A callback of libnbd must not send the next command itself. */
static struct slot **answered;
static long answered_count;

static void fail(const char *step, const char *reason) {
    fprintf(stderr, "%s failed: %s\n", step, reason ? reason : "timeout");
    exit(1);
}

void open_volume(const char *url, const char *unused) {
    answered = calloc(options.depth, sizeof *answered);
    server = nbd_create();
    if (!server || nbd_set_pread_initialize(server, false) != 0 || nbd_connect_uri(server, url) != 0)
        fail("connecting", nbd_get_error());
}

static int on_response(void *slot, int *error) {
    if (*error)
        fail("a command", strerror(*error));
    answered[answered_count++] = slot;
    return 1; /* retires the command */
}

void send_transfer(struct slot *slot, bool is_write, uint64_t offset) {
    nbd_completion_callback callback = {.callback = on_response, .user_data = slot};
    uint32_t flags = slot->is_fua ? LIBNBD_CMD_FLAG_FUA : 0;
    if ((is_write ? nbd_aio_pwrite(server, slot->data, slot->length, offset, callback, flags)
                  : nbd_aio_pread(server, slot->data, slot->length, offset, callback, 0)) < 0)
        fail("sending a command", nbd_get_error());
}

void send_flush(struct slot *slot) {
    if (nbd_aio_flush(server, (nbd_completion_callback){.callback = on_response, .user_data = slot}, 0) < 0)
        fail("sending a command", nbd_get_error());
}

void wait_for_responses(void) {
    if (!answered_count && nbd_poll(server, RESPONSE_TIMEOUT_MS) < 1)
        fail("waiting for a response", nbd_get_error());
    while (answered_count)
        complete(answered[--answered_count]);
}

void close_volume(void) {
    nbd_shutdown(server, 0);
}
