/* The load generator's iSCSI initiator, on libiscsi. */
#include <iscsi/iscsi.h>
#include <iscsi/scsi-lowlevel.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "load.h"

enum { RESERVATION_KEY = 1, LOGINS_BETWEEN_POLLS = 20, ASCQ_ALUA_TRANSITION = 0x040A, RETRY_DELAY_US = 1000 };

static struct iscsi_context **sessions;
static struct pollfd *sockets;
static int lun;
static long block_length;

static void fail(struct iscsi_context *session, const char *step) {
    fprintf(stderr, "%s failed: %s\n", step, iscsi_get_error(session));
    exit(1);
}

/* Wait for the first count sessions, and serve them. Return false after a timeout. */
static bool serve(long count, int timeout_ms) {
    for (long i = 0; i < count; i++)
        sockets[i] = (struct pollfd){.fd = iscsi_get_fd(sessions[i]), .events = iscsi_which_events(sessions[i])};
    if (poll(sockets, count, timeout_ms) < 1)
        return false;
    for (long i = 0; i < count; i++)
        if (sockets[i].revents && iscsi_service(sessions[i], sockets[i].revents) != 0)
            fail(sessions[i], "waiting for a response");
    return true;
}

static struct iscsi_context *log_in(const char *address, const char *initiator_name) {
    struct iscsi_context *session = iscsi_create_context(initiator_name);
    struct iscsi_url *url = iscsi_parse_full_url(session, address);
    if (!url)
        fail(session, "parsing the URL");
    lun = url->lun;
    iscsi_set_targetname(session, url->target);
    iscsi_set_session_type(session, ISCSI_SESSION_NORMAL);
    iscsi_set_header_digest(session, ISCSI_HEADER_DIGEST_NONE);
    iscsi_set_noautoreconnect(session, 1);
    if (iscsi_full_connect_sync(session, url->portal, lun) != 0)
        fail(session, "login");
    return session;
}

static void reserve_out(int action, int type, uint64_t key, uint64_t new_key) {
    struct scsi_persistent_reserve_out_basic keys = {.reservation_key = key, .service_action_reservation_key = new_key};
    struct scsi_task *task = iscsi_persistent_reserve_out_sync(sessions[0], lun, action, 0, type, &keys);
    if (!task || task->status != SCSI_STATUS_GOOD)
        fail(sessions[0], "PERSISTENT RESERVE OUT");
}

void open_volume(const char *url, const char *initiator_name) {
    sessions = calloc(options.sessions, sizeof *sessions);
    sockets = calloc(options.sessions, sizeof *sockets);
    for (long i = 0; i < options.sessions; i++) {
        char name[256];
        snprintf(name, sizeof name, "%s-%ld", initiator_name, i);
        sessions[i] = log_in(url, name);
        if ((i + 1) % LOGINS_BETWEEN_POLLS == 0)
            serve(i, 0); /* the target closes a session that ignores its pings */
    }
    struct scsi_task *task = iscsi_readcapacity16_sync(sessions[0], lun);
    if (!task || task->status != SCSI_STATUS_GOOD)
        fail(sessions[0], "READ CAPACITY");
    block_length = ((struct scsi_readcapacity16 *)scsi_datain_unmarshall(task))->block_length;
    if (options.is_reserved) {
        int type = SCSI_PERSISTENT_RESERVE_TYPE_WRITE_EXCLUSIVE_REGISTRANTS_ONLY;
        reserve_out(SCSI_PERSISTENT_RESERVE_REGISTER, 0, 0, RESERVATION_KEY);
        reserve_out(SCSI_PERSISTENT_RESERVE_RESERVE, type, RESERVATION_KEY, 0);
    }
}

/* Return true for the conditions that a failover causes, and after which a host retries. */
static bool is_transient(int status, const struct scsi_sense *sense) {
    if (status != SCSI_STATUS_CHECK_CONDITION)
        return status == SCSI_STATUS_BUSY;
    return sense->key == SCSI_SENSE_UNIT_ATTENTION ||
           (sense->key == SCSI_SENSE_NOT_READY && sense->ascq == ASCQ_ALUA_TRANSITION);
}

/* Only a traced run continues after a transient condition, because its trace shows the pause. */
static void on_response(struct iscsi_context *session, int status, void *response, void *slot) {
    struct scsi_task *task = response;
    bool is_retried = options.tick_seconds && task && is_transient(status, &task->sense);
    if (status != SCSI_STATUS_GOOD && !is_retried)
        fail(session, "a command");
    scsi_free_scsi_task(task);
    if (is_retried) {
        usleep(RETRY_DELAY_US);
        send_next(slot);
    } else {
        complete(slot);
    }
}

void send_transfer(struct slot *slot, bool is_write, uint64_t offset) {
    struct iscsi_context *session = sessions[slot->number % options.sessions];
    uint64_t lba = offset / block_length;
    if (!(is_write ? iscsi_write16_task(session, lun, lba, slot->data, slot->length, block_length,
                                        0, 0, slot->is_fua, 0, 0, on_response, slot)
                   : iscsi_read16_task(session, lun, lba, slot->length, block_length,
                                       0, 0, 0, 0, 0, on_response, slot)))
        fail(session, "sending a command");
}

void send_flush(struct slot *slot) {
    struct iscsi_context *session = sessions[slot->number % options.sessions];
    if (!iscsi_synchronizecache10_task(session, lun, 0, 0, 0, 0, on_response, slot))
        fail(session, "sending a command");
}

void wait_for_responses(void) {
    if (!serve(options.sessions, RESPONSE_TIMEOUT_MS))
        fail(sessions[0], "waiting for a response");
}

void close_volume(void) {
    if (options.is_reserved)
        reserve_out(SCSI_PERSISTENT_RESERVE_CLEAR, 0, RESERVATION_KEY, 0);
    for (long i = 0; i < options.sessions; i++)
        iscsi_logout_sync(sessions[i]);
}
