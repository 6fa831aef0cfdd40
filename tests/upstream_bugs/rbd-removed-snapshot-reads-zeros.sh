#!/usr/bin/env bash
# librbd 16.2.15: a client that has opened a snapshot read-only reads zeros, without an error, once it is removed.
# Expected: ENOENT. Effect: a backup that is reading the snapshot ends successfully, with wrong data.
set -euo pipefail
. "$(dirname "$0")/lib/ceph.sh"

expect "before: b'old', after: b'\x00\x00\x00'" <<'END'
import time
cluster, image = client()
image.write(b"old", 0)
image.create_snap("backup")
image.write(b"new", 0)
snapshot = rbd.Image(cluster.open_ioctx("rbd"), "disk", snapshot="backup", read_only=True)
before = snapshot.read(0, 3)
image.remove_snap("backup")
time.sleep(3)
print(f"before: {before}, after: {snapshot.read(0, 3)}")
END
