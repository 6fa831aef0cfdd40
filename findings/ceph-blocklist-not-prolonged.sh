#!/usr/bin/env bash
# Ceph 16.2.15: `osd blocklist add` for an address that is on the list answers with the new time, and keeps the old one.
# Guessed: the entry lasts as long as the answer says. Who prolongs the fence of a lost client is left with one hour.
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
