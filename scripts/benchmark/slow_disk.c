/* A library for LD_PRELOAD that adds 2 ms to each flush and each durable write of a server. dm-delay would need root.
 *
 * Concurrent flushes wait at the same time, whereas a real disk may execute them one after the other.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { DELAY_US = 2000 };

static long delay(long result) {
    if (result >= 0)
        usleep(DELAY_US);
    return result;
}

int fsync(int file) {
    return delay(syscall(SYS_fsync, file));
}

int fdatasync(int file) {
    return delay(syscall(SYS_fdatasync, file));
}

ssize_t pwritev64v2(int file, const struct iovec *buffers, int count, off64_t offset, int flags) {
    static typeof(pwritev64v2) *original;
    if (!original)
        original = dlsym(RTLD_NEXT, "pwritev64v2");
    ssize_t result = original(file, buffers, count, offset, flags);
    return flags & (RWF_DSYNC | RWF_SYNC) ? delay(result) : result;
}
