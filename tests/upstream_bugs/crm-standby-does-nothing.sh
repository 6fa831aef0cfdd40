#!/usr/bin/env bash
# crmsh 4.4.1: `crm node standby NODE` changes nothing and exits with status 0 if it cannot ping NODE by its name.
#
# Expected: the node is put into standby, or the command fails. A node's name need not resolve if corosync.conf gives
# its address. Observed: only a warning, so a maintenance script continues while the node still runs its resources.
# Workaround: `crm_attribute --node NODE --name standby --update on`, which this script also checks.
#
# Needs root, Debian on amd64 and its package mirror. Installs no package, and uses a CIB file instead of a cluster.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian bookworm crmsh=4.4.1-1+deb12u1 pacemaker-cli-utils iputils-ping base-files bash dash coreutils grep

printf '%s\n' 'root:x:0:0::/root:/bin/sh' 'hacluster:x:100:100::/:/bin/sh' >root/etc/passwd
echo 'haclient:x:100:' >root/etc/group
echo '127.0.0.1 node1' >root/etc/hosts
mkdir -p root/var/log/crmsh
touch root/dev/null
cat >root/cib.xml <<'END'
<cib crm_feature_set="3.16.1" validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="0">
  <configuration>
    <crm_config/>
    <nodes><node id="1" uname="node1"/><node id="2" uname="node2"/></nodes>
    <resources/>
    <constraints/>
  </configuration>
  <status/>
</cib>
END

run() { CIB_file=/cib.xml chroot root "$@"; }
is_standby() { [ "$(run crm_attribute --node "$1" --name standby --query --quiet --default off)" = on ]; }

run crm node standby node1
is_standby node1 || { echo "cannot tell: it has no effect on a name that resolves" && exit 1; }

run crm node standby node2 || { echo "changed: it fails" && exit 1; }
! is_standby node2 || { echo "changed: the node is in standby" && exit 1; }

run crm_attribute --node node2 --name standby --update on
is_standby node2 || { echo "cannot tell: the workaround has no effect" && exit 1; }
echo "as found: crm node standby exits with 0, and leaves the node online"
