/* A race for a quorum disk and a challenge, with libiscsi. Run it with: pairvol run --two-sites --quorum -- PROGRAM */
#include <iscsi/iscsi.h>
#include <iscsi/scsi-lowlevel.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>

enum { QUORUM_LUN = 0, MAX_ATTEMPTS = 8 };

static void check(bool condition, const char *expectation)
{
    if (!condition) {
        fprintf(stderr, "expected %s\n", expectation);
        exit(1);
    }
}

static struct iscsi_context *log_in(const char *name, const char *address)
{
    check(address != NULL, "the environment of pairvol run --two-sites --quorum");
    struct iscsi_context *host = iscsi_create_context(name);
    struct iscsi_url *url = iscsi_parse_full_url(host, address);
    check(url != NULL, "a valid URL");
    iscsi_set_targetname(host, url->target);
    iscsi_set_session_type(host, ISCSI_SESSION_NORMAL);
    check(iscsi_full_connect_sync(host, url->portal, QUORUM_LUN) == 0, "a successful login");
    iscsi_destroy_url(url);
    return host;
}

/* Send RESERVE(6), and repeat it after a unit attention. Return the host if it owns the disk, and otherwise NULL. */
static void *reserve(void *host)
{
    int status = SCSI_STATUS_CHECK_CONDITION;
    for (int attempt = 0; attempt < MAX_ATTEMPTS && status == SCSI_STATUS_CHECK_CONDITION; attempt++) {
        struct scsi_task *task = iscsi_reserve6_sync(host, QUORUM_LUN);
        check(task != NULL, "a reply to RESERVE");
        status = task->status;
        scsi_free_scsi_task(task);
    }
    check(status == SCSI_STATUS_GOOD || status == SCSI_STATUS_RESERVATION_CONFLICT, "GOOD or RESERVATION CONFLICT");
    return status == SCSI_STATUS_GOOD ? host : NULL;
}

int main(void)
{
    struct iscsi_context *a = log_in("iqn.2026-11.org.example:a", getenv("ISCSI_URL_A"));
    struct iscsi_context *b = log_in("iqn.2026-11.org.example:b", getenv("ISCSI_URL_B"));

    pthread_t thread;
    void *result_a;
    check(pthread_create(&thread, NULL, reserve, a) == 0, "a second thread");
    void *result_b = reserve(b);
    pthread_join(thread, &result_a);
    check(!result_a != !result_b, "exactly one winner");
    puts("race: one winner");

    struct iscsi_context *owner = result_a ? a : b;
    struct iscsi_context *challenger = result_a ? b : a;
    check(iscsi_task_mgmt_lun_reset_sync(challenger, QUORUM_LUN) == 0, "a successful reset");
    check(system("curl -fsS \"$PAIRVOL_CONTROL/wait/armed\"") == 0, "an armed disk");
    check(reserve(challenger) != NULL, "the challenger to win");
    check(reserve(owner) == NULL, "the former owner to be refused");
    puts("challenge: the loser has taken over");
    return 0;
}
