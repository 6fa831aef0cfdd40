#!/usr/bin/env bash
# librbd 16.2.15: list_lockers of an open image still names a client that has released the exclusive lock.
# Guessed: it asks the cluster, as lock_get_owners does. Who waits by it for the lock to be free is never told.
set -euo pipefail
. "$(dirname "$0")/lib/ceph.sh"

expect "list_lockers: 1, lock_get_owners: 0" <<'END'
import time
_, image = client()
image.lock_acquire(EXCLUSIVE)
_, other = client()
image.lock_release()
time.sleep(3)
print(f"list_lockers: {len(dict(other.list_lockers()).get('lockers', ()))}, lock_get_owners: {len(list(other.lock_get_owners()))}")
END
