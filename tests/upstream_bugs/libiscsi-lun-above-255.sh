#!/usr/bin/env bash
# libiscsi 1.19.0 (and therefore QEMU): above 255, the number in an iscsi:// URL is not the LUN that other tools show.
#
# Expected: iscsi://…/300 opens LUN 300. Observed against tgt 1.0.85 with LUNs 1 and 300: iscsi-ls lists the second as
# "Lun:16684". iscsi-inq opens it only by that number, and reports LOGICAL_UNIT_NOT_SUPPORTED for 300. libiscsi uses the
# raw first two bytes of the LUN field, and 300 in flat space addressing (SAM-5 4.7.7.3) is 4000h + 300.
#
# Needs Debian 12 on amd64 and its package mirror. Installs no package, and listens on 127.0.0.1 for a few seconds.
set -euo pipefail

here=$(mktemp -d)
port=$((20000 + $$ % 10000))
server=
finish() {
    [ -z "$server" ] || kill -9 "$server" 2>/dev/null || true # tgtd does not exit on SIGTERM
    wait 2>/dev/null || true
    rm -rf "$here"
}
trap finish EXIT
cd "$here"

apt-get -q -o APT::Sandbox::User=root download \
    tgt=1:1.0.85-1+deb12u1 libiscsi-bin=1.19.0-3 libiscsi7=1.19.0-3 libaio1 libibverbs1 librdmacm1 libnl-3-200 libnl-route-3-200 >/dev/null
for package in *.deb; do dpkg -x "$package" root; done
export LD_LIBRARY_PATH="$here/root/usr/lib/x86_64-linux-gnu:$here/root/lib/x86_64-linux-gnu"
export PATH="$here/root/usr/bin:$here/root/usr/sbin:$PATH"

admin=(tgtadm -C "$((port % 1000 + 100))" --lld iscsi)
tgtd -f -C "$((port % 1000 + 100))" --iscsi "portal=127.0.0.1:$port" >tgtd.log 2>&1 &
server=$!
for _ in $(seq 100); do
    "${admin[@]}" --op show --mode target >/dev/null 2>&1 && break
    sleep 0.1
done
target=iqn.2026-11.org.example:finding
"${admin[@]}" --op new --mode target --tid 1 -T "$target"
for lun in 1 300; do
    truncate -s 8M "$lun.img"
    "${admin[@]}" --op new --mode logicalunit --tid 1 --lun "$lun" -b "$here/$lun.img"
done
"${admin[@]}" --op bind --mode target --tid 1 -I ALL

opens() { timeout 20 iscsi-inq "iscsi://127.0.0.1:$port/$target/$1" 2>&1 | grep -q CONNECTED; }

listed=$(timeout 20 iscsi-ls -s "iscsi://127.0.0.1:$port")
printf '%s\n' "$listed"
grep -q '^Lun:16684 ' <<<"$listed" || { echo "changed: iscsi-ls lists LUN 300 otherwise" && exit 1; }
opens 1 || { echo "cannot tell: LUN 1 does not open" && exit 1; }
opens 16684 || { echo "changed: 16684 does not open LUN 300" && exit 1; }
! opens 300 || { echo "changed: 300 opens LUN 300" && exit 1; }
echo "as found: LUN 300 is opened by …/16684, not by …/300"
