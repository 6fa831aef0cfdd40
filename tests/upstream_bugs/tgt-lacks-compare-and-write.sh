#!/usr/bin/env bash
# tgt 1.0.85: a disk reports a MAXIMUM COMPARE AND WRITE LENGTH of 128 blocks, but rejects the command as unknown.
#
# Expected: a length of 0 in the Block Limits VPD page if COMPARE AND WRITE is not supported (SBC-3 6.6.4). Observed:
# 128, and then ILLEGAL REQUEST, invalid command operation code (5/20/00), for which libiscsi's suite skips its test and
# reports a pass. Software that selects its locking by that page gets an error at its first lock.
#
# Needs root, python3, Debian 12 on amd64 and its package mirror. Installs no package.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian bookworm tgt=1:1.0.85-1+deb12u1 libiscsi-bin=1.19.0-3

export TGT_IPC_SOCKET=control LD_LIBRARY_PATH=$work/root/usr/lib/x86_64-linux-gnu
port=$(LD_LIBRARY_PATH='' python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
root/usr/sbin/tgtd -f --iscsi "portal=127.0.0.1:$port" >log 2>&1 &
disown
trap 'kill -KILL $!; rm -rf "$work"' EXIT
tgtadm() { root/usr/sbin/tgtadm --lld iscsi "$@"; }
for _ in {1..100}; do tgtadm -m target -o show 2>/dev/null && break || sleep 0.1; done
truncate -s 8M disk
tgtadm -m target -o new -t 1 -T iqn.2026-11.org.example:disks
tgtadm -m logicalunit -o new -t 1 -l 1 -b "$work/disk"
tgtadm -m target -o bind -t 1 -I ALL
echo "tgt $(root/usr/sbin/tgtadm --version)"

url=iscsi://127.0.0.1:$port/iqn.2026-11.org.example:disks/1
root/usr/bin/iscsi-inq --evpd=1 --pagecode=176 "$url" >limits
root/usr/bin/iscsi-test-cu --dataloss --test=SCSI.CompareAndWrite.Simple "$url" >result 2>&1
grep -x 'maximum compare and write length:128' limits || { echo "changed: the limit is not 128" && exit 1; }
grep -m1 'COMPAREANDWRITE is not implemented' result || { echo "changed: tgt knows the command" && exit 1; }
echo "as found: tgt reports a limit of 128 blocks for a command that it rejects"
