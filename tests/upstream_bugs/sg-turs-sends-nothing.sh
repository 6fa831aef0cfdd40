#!/usr/bin/env bash
# sg3-utils 1.48: `sg_turs DEVICE` sends no TEST UNIT READY and exits with status 0, which means "ready".
#
# Expected: the same result as with --low, which only selects another way to send the command. Observed: "Test unit
# ready: bad pass-through setup" and status 0, even for /dev/null; --low fails with status 75, as 1.46 does either way.
# A script that polls a LU or clears a unit attention with sg_turs therefore does neither. Workaround: sg_raw.
#
# Needs Debian on amd64 and its package mirror. Installs no package.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian testing sg3-utils=1.48-4

in_root usr/bin/sg_turs --version
status=0 low=0
in_root usr/bin/sg_turs /dev/null || status=$?
in_root usr/bin/sg_turs --low /dev/null || low=$?
[ $low != 0 ] || { echo "cannot tell: --low finds /dev/null ready" && exit 1; }
[ $status = 0 ] || { echo "changed: sg_turs fails with status $status" && exit 1; }
echo "as found: sg_turs reports /dev/null as ready (status 0); with --low the status is $low"
