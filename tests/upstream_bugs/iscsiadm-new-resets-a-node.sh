#!/usr/bin/env bash
# open-iscsi 2.1.8: `iscsiadm -m node … -o new` for an existing node resets all its settings and exits with status 0.
#
# Expected: an "already exists" error or no change, so that scripts are idempotent. Observed: "New iSCSI node … added".
# replacement_timeout, set to 5 s for multipath failover, is 120 s again, the node no longer logs in at boot, and its
# CHAP user name is gone. The next login uses these settings. Workaround: test with `iscsiadm -m node -T … -p …` first,
# or apply all settings again after each -o new.
#
# Needs root, Debian 12 on amd64 and its package mirror. Installs no package, and uses a private /etc, /run and
# /var/lib.
set -euo pipefail

if [ "${1:-}" != inside ]; then
    script=$(realpath "$0")
    here=$(mktemp -d)
    trap 'rm -rf "$here"' EXIT
    cd "$here"
    apt-get -q -o APT::Sandbox::User=root download \
        open-iscsi=2.1.8-1+deb12u1 libopeniscsiusr libisns0 libkmod2 >/dev/null
    for package in *.deb; do dpkg -x "$package" root; done
    unshare --mount bash "$script" inside "$here"
    exit
fi

here=$2
for place in /etc /run /var/lib; do mount -t tmpfs none "$place"; done
mkdir -p /etc/iscsi /run/lock/iscsi /var/lib/iscsi
cp "$here/root/etc/iscsi/iscsid.conf" /etc/iscsi/
export LD_LIBRARY_PATH="$here/root/lib/x86_64-linux-gnu:$here/root/usr/lib/x86_64-linux-gnu"

node() { "$here/root/sbin/iscsiadm" -m node -T iqn.2026-11.org.example:disk -p 192.0.2.1 "$@" 2>/dev/null; }
timeout_setting=node.session.timeo.replacement_timeout
settings() { node | grep -E "^($timeout_setting|node.startup|node.session.auth.username) ="; }

node -o new
node -o update -n "$timeout_setting" -v 5
node -o update -n node.startup -v automatic
node -o update -n node.session.auth.username -v host
before=$(settings)
grep -q "$timeout_setting = 5" <<<"$before" || { echo "cannot tell: the settings were not kept" && exit 1; }

node -o new || { echo "changed: it is refused" && exit 1; }
after=$(settings)
printf 'before:\n%s\nafter -o new:\n%s\n' "$before" "$after"
grep -q "$timeout_setting = 120" <<<"$after" || { echo "changed: the timeout stays" && exit 1; }
grep -q "node.startup = manual" <<<"$after" || { echo "changed: it still logs in at boot" && exit 1; }
! grep -q "username = host" <<<"$after" || { echo "changed: the CHAP name stays" && exit 1; }
echo "as found: -o new resets a node that is known"
