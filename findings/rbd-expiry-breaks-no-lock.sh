#!/usr/bin/env bash
# librbd 16.2.15: with its documented option rbd_blocklist_expire_seconds set, breaking a lock fails with EINVAL.
# Guessed: the old holder is shut out for that long. A standby that is set up so never takes over.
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
