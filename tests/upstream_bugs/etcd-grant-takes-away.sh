#!/usr/bin/env bash
# etcd 3.4.23: `etcdctl role grant-permission ROLE read PREFIX` removes the role's existing write permission.
#
# Expected: grants are additive, so a role with readwrite on a prefix keeps it after a grant of read. Observed: "Role …
# updated" and exit status 0, after which every put by the role's users fails with "permission denied". A grant replaces
# an earlier one for the same key range; a grant for a different range is added.
#
# Needs Debian 12 on amd64 and its package mirror. Installs no package, and listens on 127.0.0.1 for a few seconds.
set -euo pipefail

here=$(mktemp -d)
server=
finish() {
    [ -z "$server" ] || kill "$server" 2>/dev/null || true
    wait 2>/dev/null || true
    rm -rf "$here"
}
trap finish EXIT
cd "$here"

apt-get -q -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 etcd-client=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" root; done
export PATH="$here/root/usr/bin:$PATH" ETCDCTL_API=3

port=$((20000 + $$ % 10000))
export ETCDCTL_ENDPOINTS="http://127.0.0.1:$port"
etcd --data-dir data --listen-client-urls "$ETCDCTL_ENDPOINTS" --advertise-client-urls "$ETCDCTL_ENDPOINTS" \
    --listen-peer-urls "http://127.0.0.1:$((port + 10000))" >etcd.log 2>&1 &
server=$!
for _ in $(seq 100); do
    etcdctl endpoint health >/dev/null 2>&1 && break
    sleep 0.1
done

{
    etcdctl user add root:of-all
    etcdctl user grant-role root root
    etcdctl role add writers
    etcdctl user add writer:of-some
    etcdctl user grant-role writer writers
    etcdctl role grant-permission writers readwrite --prefix=true shared/
    etcdctl auth enable
} >/dev/null
puts() { timeout 20 etcdctl --user writer:of-some put shared/key "$1" 2>&1; }

puts before >/dev/null || { echo "cannot tell: the writer cannot write" && exit 1; }
etcdctl --user root:of-all role grant-permission writers read --prefix=true shared/
said=$(puts after) && { echo "changed: the role still writes" && exit 1; }
grep -q "permission denied" <<<"$said" || { echo "cannot tell: $said" && exit 1; }
etcdctl --user root:of-all role grant-permission writers readwrite shared/key >/dev/null
puts again >/dev/null || { echo "changed: another range is not added" && exit 1; }
echo "as found: who is granted read on a prefix can no longer write there"
