/* A test of libiscsi against an injected fault: a read of a bad block must report the error, and a retry must succeed.
 *
 *   gcc -o libiscsi_test libiscsi_test.c -liscsi
 *   pairvol run -- ./libiscsi_test
 */
#include <iscsi/iscsi.h>
#include <iscsi/scsi-lowlevel.h>
#include <stdio.h>
#include <stdlib.h>

#define CHECK(condition) \
    do { \
        if (!(condition)) { \
            fprintf(stderr, "%s:%d: failed: %s\n", __FILE__, __LINE__, #condition); \
            exit(1); \
        } \
    } while (0)

enum { BLOCK_BYTES = 512, BAD_LBA = 100 };

static struct scsi_task *read_bad_block(struct iscsi_context *session, int lun)
{
    struct scsi_task *task = iscsi_read10_sync(session, lun, BAD_LBA, BLOCK_BYTES, BLOCK_BYTES, 0, 0, 0, 0, 0);

    CHECK(task != NULL);
    return task;
}

int main(void)
{
    struct iscsi_context *session = iscsi_create_context("iqn.2026-11.org.example:c-test");
    struct iscsi_url *url;
    struct scsi_task *task;

    CHECK(session != NULL && getenv("ISCSI_URL") != NULL); /* pairvol run sets it */
    CHECK((url = iscsi_parse_full_url(session, getenv("ISCSI_URL"))) != NULL);
    CHECK(iscsi_set_session_type(session, ISCSI_SESSION_NORMAL) == 0);
    CHECK(iscsi_full_connect_sync(session, url->portal, url->lun) == 0);

    /* The fault is active when curl returns. */
    CHECK(system("curl -fsS -o /dev/null -d fail,on=read,lba=100,times=1 \"$PAIRVOL_CONTROL/faults\"") == 0);

    task = read_bad_block(session, url->lun);
    CHECK(task->status == SCSI_STATUS_CHECK_CONDITION);
    CHECK(task->sense.key == SCSI_SENSE_MEDIUM_ERROR && task->sense.ascq == 0x1100);
    scsi_free_scsi_task(task);

    task = read_bad_block(session, url->lun);
    CHECK(task->status == SCSI_STATUS_GOOD);
    scsi_free_scsi_task(task);

    CHECK(iscsi_logout_sync(session) == 0);
    iscsi_destroy_url(url);
    iscsi_destroy_context(session);
    puts("ok");
    return 0;
}
