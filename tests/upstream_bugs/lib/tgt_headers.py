"""Run a client against the tgt in ./root (Debian 12), and record the headers of its first connection."""

import os
import shlex
import socket
import subprocess
import threading
import time

TARGET = "iqn.2026-11.org.example:finding"
LIBRARIES = "root/lib/x86_64-linux-gnu:root/usr/lib/x86_64-linux-gnu"
LOADER = ["root/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2", "--library-path", LIBRARIES]
os.environ.update(TGT_IPC_SOCKET="control", QEMU_MODULE_DIR="root/usr/lib/x86_64-linux-gnu/qemu")


def record_headers(build_command, **keys):
    """Serve ./disk as LUN 1 with these login keys, run ``build_command(port)``, and return both sides' headers."""
    port, headers = 20000 + os.getpid() % 10000, []
    tgtd = [*LOADER, "root/usr/sbin/tgtd", "-f", "--iscsi", f"portal=127.0.0.1:{port}"]
    processes = [subprocess.Popen(tgtd, stderr=subprocess.DEVNULL)]
    try:
        for _ in range(100):
            if not _admin(f"--op new --mode target -T {TARGET}", check=False).returncode:
                break
            time.sleep(0.1)
        _admin("--op new --mode logicalunit --lun 1 -b " + os.path.abspath("disk"))
        _admin("--op bind --mode target -I ALL")
        for key, value in keys.items():
            _admin(f"--op update --mode target -n {key} -v {value}")
        listener = socket.create_server(("127.0.0.1", 0))
        listener.settimeout(90)
        processes.append(subprocess.Popen([*LOADER, *shlex.split(build_command(listener.getsockname()[1]))]))
        ends = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
        for direction in (ends, ends[::-1]):
            threading.Thread(target=_relay, args=(*direction, headers), daemon=True).start()
        assert processes[1].wait(90) == 0
        return headers
    finally:
        for process in processes:
            process.kill()


def _admin(words, check=True):
    command = [*LOADER, "root/usr/sbin/tgtadm", "--lld", "iscsi", "--tid", "1", *words.split()]
    return subprocess.run(command, capture_output=True, check=check)


def _relay(source, destination, headers):
    stream = source.makefile("rb")
    while header := stream.read(48):
        headers.append(header)
        destination.sendall(header + stream.read((int.from_bytes(header[5:8]) + 3) & ~3))
