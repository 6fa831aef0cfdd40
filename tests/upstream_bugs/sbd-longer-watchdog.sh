#!/usr/bin/env bash
# sbd 1.5.2: `sbd -1 15 create` raises the watchdog timeout above msgwait, the time that other nodes wait for fencing.
#
# Expected: -1 (watchdog timeout, default 5 s) also raises msgwait, which must be longer, or is rejected. Observed:
# msgwait stays 10 s, with exit status 0 and no warning. A node that has lost the disk then counts as fenced 5 s before
# its watchdog fires, so its service may run on two nodes. Workaround: set both, as in `sbd -1 15 -4 30 create`.
#
# Needs Debian 12 on amd64 and its package mirror. Installs no package. The disk is a file with a faked sector size.
set -euo pipefail

here=$(mktemp -d)
trap 'rm -rf "$here"' EXIT
cd "$here"

apt-get -q -o APT::Sandbox::User=root download \
    sbd=1.5.2-1 tcc libaio1 libcib27 libcmap4 libcorosync-common4 libcpg4 libcfg7 libquorum5 libvotequorum8 libqb100 \
    libcrmcluster29 libcrmcommon34 libcrmservice28 libpacemaker1 libpe-rules26 libpe-status28 libstonithd26 libpils2 \
    libltdl7 libglib2.0-0 libuuid1 libxml2 libxslt1.1 libgnutls30 libicu72 libnspr4 libnss3 >/dev/null
for package in *.deb; do dpkg -x "$package" root; done

cat >sector_size.c <<'EOF'
void *dlsym(void *, const char *);
int ioctl(int file, unsigned long request, int *answer) {
    if (request == 0x1268) { *answer = 512; return 0; } /* BLKSSZGET */
    return ((int (*)(int, unsigned long, int *))dlsym((void *)-1, "ioctl"))(file, request, answer);
}
EOF
root/usr/bin/tcc -nostdlib -shared -o sector_size.so sector_size.c
truncate -s 4M disk

with_sbd() {
    LD_LIBRARY_PATH="$here/root/usr/lib/x86_64-linux-gnu:$here/root/lib/x86_64-linux-gnu:$here/root/usr/lib" \
        LD_PRELOAD="$here/sector_size.so" timeout 20 root/usr/sbin/sbd -d "$here/disk" "$@"
}
seconds() { sed -n "s/^Timeout ($1) *: //p" <<<"$2"; }

said=$(with_sbd -1 15 create 2>&1) || { echo "changed: it is refused: $said" && exit 1; }
! grep -qi 'msgwait\|warn' <<<"$said" || { echo "changed: it warns: $said" && exit 1; }
found=$(with_sbd dump)
grep Timeout <<<"$found"
[ "$(seconds watchdog "$found")" = 15 ] || { echo "cannot tell: the watchdog has another time" && exit 1; }
[ "$(seconds msgwait "$found")" = 10 ] || { echo "changed: msgwait follows the watchdog" && exit 1; }
with_sbd -1 15 -4 30 create >/dev/null
[ "$(seconds msgwait "$(with_sbd dump)")" = 30 ] || { echo "cannot tell: -4 sets no msgwait" && exit 1; }
echo "as found: with -1 15 alone the watchdog fires after 15 s, and others wait for 10 s"
