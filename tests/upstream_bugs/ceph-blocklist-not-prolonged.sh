#!/usr/bin/env bash
# Ceph 16.2.15: `osd blocklist add` for an address that is already listed reports the new expiry but keeps the old one.
# Expected: the entry expires at the reported time. Effect: an attempt to extend a client's fencing leaves it at 1 hour.
set -euo pipefail
. "$(dirname "$0")/lib/ceph.sh"

expect "answered 24 hours, listed 1" <<'END'
import json, re, time
from datetime import datetime
cluster, _ = client()
def hours(**command):
    _, output, answer = cluster.mon_command(json.dumps(command), b"")
    until = re.search(r"\d+-\d+-\d+T\S+", output.decode() + answer)[0]
    return round((datetime.fromisoformat(until).timestamp() - time.time()) / 3600)
add = {"prefix": "osd blocklist", "blocklistop": "add", "addr": "127.0.0.1:0/5"}
hours(**add)
print(f"answered {hours(**add, expire=86400.0)} hours, listed {hours(prefix='osd blocklist ls')}")
END
