#!/usr/bin/env bash
# librbd 16.2.15: if the documented option rbd_blocklist_expire_seconds is set, breaking a lock fails with EINVAL.
# Expected: the old holder is blocklisted for that long. Effect: a standby with this option never takes over.
set -euo pipefail
. "$(dirname "$0")/lib/ceph.sh"

expect "7200: InvalidArgument; 0: broken" <<'END'
holder, image = client()
image.lock_acquire(EXCLUSIVE)
def broken(seconds):
    _, other = client(rbd_blocklist_expire_seconds=seconds)
    try:
        other.lock_break(EXCLUSIVE, holder.get_addrs())
    except rbd.Error as error:
        return f"{seconds}: {type(error).__name__}"
    return f"{seconds}: broken"
print(broken("7200"), broken("0"), sep="; ")
END
