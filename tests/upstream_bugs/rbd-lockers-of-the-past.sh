#!/usr/bin/env bash
# librbd 16.2.15: list_lockers on an open image still lists a client that has released the exclusive lock.
# Expected: it queries the cluster, as lock_get_owners does. Effect: a client that polls it never sees the lock as free.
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
