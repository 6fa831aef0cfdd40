#!/usr/bin/env bash
# cython-iscsi 1.0: a call holds the GIL while it waits for the target, so no other Python thread runs.
#
# Expected: other threads keep running during Context.connect(), as they do during socket.recv().
# Observed: they stop until the call returns. A target in a thread of the same process can therefore never reply.
# Here, a second process accepts the connection and closes it after 1 s.
#
# Needs Python 3 with venv and its headers, gcc, pkg-config, libiscsi-dev, and access to a package index.
set -euo pipefail

here=$(mktemp -d)
trap 'rm -rf "$here"' EXIT
python3 -m venv "$here/python"
"$here/python/bin/pip" -q --disable-pip-version-check install cython-iscsi==1.0

"$here/python/bin/python" - <<'EOF'
import contextlib
import os
import socket
import sys
import threading
import time

import iscsi

listener = socket.create_server(("127.0.0.1", 0))
portal = f"127.0.0.1:{listener.getsockname()[1]}"
if not os.fork():
    connection = listener.accept()
    time.sleep(1)
    os._exit(0)
listener.close()
ticks = [time.monotonic()]


def tick():
    while True:
        time.sleep(0.01)
        ticks.append(time.monotonic())


threading.Thread(target=tick, daemon=True).start()
context = iscsi.Context("iqn.2026-11.org.example:host")
context.set_targetname("iqn.2026-11.org.example:disks")
context.set_session_type(iscsi.iscsi_session_type.ISCSI_SESSION_NORMAL)
with contextlib.suppress(RuntimeError):
    context.connect(portal, 0)
time.sleep(0.1)
pause = max(later - earlier for earlier, later in zip(ticks, ticks[1:]))
print(f"longest pause of the other thread: {pause:.2f} s")
if pause < 0.9:
    sys.exit("changed: the other thread kept running")
EOF
echo "as found: connect() stops all other threads"
