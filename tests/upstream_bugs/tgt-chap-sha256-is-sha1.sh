#!/usr/bin/env bash
# tgt 1.0.85: the target selects CHAP_A=7, which IANA assigns to SHA-256, but then expects a SHA-1 response.
#
# Expected: the SHA-256 response with the right secret logs in, or the target selects another algorithm of the offer
# "7,5". Observed: it selects 7 and fails the login with status 0200h; the SHA-1 response succeeds.
# An initiator that prefers SHA-256 to MD5 therefore cannot log in. Workaround: offer 5 before 7.
#
# Needs root, python3, Debian on amd64 and its package mirror. Installs no package.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian bookworm tgt

export TGT_IPC_SOCKET=control
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
libraries=$work/root/usr/lib/x86_64-linux-gnu
LD_LIBRARY_PATH=$libraries root/usr/sbin/tgtd -f --iscsi "portal=127.0.0.1:$port" >log 2>&1 &
disown
trap 'kill -KILL $!; rm -rf "$work"' EXIT
tgtadm() { root/usr/sbin/tgtadm --lld iscsi "$@"; }
for _ in {1..100}; do tgtadm -m target -o show 2>/dev/null && break || sleep 0.1; done
tgtadm -m target -o new -t 1 -T iqn.2026-11.org.example:disks
tgtadm -m target -o bind -t 1 -I ALL
tgtadm -m account -o new --user host --password a-secret-of-16-b
tgtadm -m account -o bind -t 1 --user host
echo "tgt $(root/usr/sbin/tgtadm --version)"

python3 - "$port" <<'END'
import hashlib, socket, sys

def log_in(hash_name):
    stream = socket.create_connection(("127.0.0.1", int(sys.argv[1])), 10).makefile("rwb")

    def exchange(*keys):
        text = "".join(f"{key}\0" for key in keys).encode()
        header = b"\x43\0\0\0" + len(text).to_bytes(4, "big") + b"\x80\0\0\0\0\1"
        stream.write(header.ljust(48, b"\0") + text + bytes(-len(text) % 4))
        stream.flush()
        header = stream.read(48)
        length = int.from_bytes(header[5:8], "big")
        pairs = stream.read(length + -length % 4).decode().split("\0")
        return header[36:38].hex(), dict(pair.split("=") for pair in pairs if pair)

    exchange("InitiatorName=iqn.2026-11.org.example:host", "TargetName=iqn.2026-11.org.example:disks", "AuthMethod=CHAP")
    _, keys = exchange("CHAP_A=7,5")
    message = bytes([int(keys["CHAP_I"])]) + b"a-secret-of-16-b" + bytes.fromhex(keys["CHAP_C"][2:])
    status, _ = exchange("CHAP_N=host", "CHAP_R=0x" + hashlib.new(hash_name, message).hexdigest())
    print(f"CHAP_A={keys['CHAP_A']}, {hash_name} response: status {status}h")
    return keys["CHAP_A"] == "7" and status == "0000"

if log_in("sha256") or not log_in("sha1"):
    sys.exit("changed: tgt no longer takes algorithm 7 for SHA-1")
print("as found: tgt takes CHAP algorithm 7 for SHA-1")
END
