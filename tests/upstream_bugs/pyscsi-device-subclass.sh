#!/usr/bin/env bash
# PYSCSI 2.1.0: a subclass of a device class cannot use super(), and does not share its CheckCondition class.
#
# Expected: SCSIDevice can be subclassed like any class, and "except SCSIDevice.CheckCondition" catches the errors of
# the subclass.
# Observed: the class statement raises TypeError ("__class__ set to ...") if any method contains super(), because the
# metaclass builds each class twice. A subclass without super() gets a CheckCondition class that is unrelated to its
# parent's, so an existing handler misses its errors.
#
# Needs Python 3 with venv, and access to a package index.
set -euo pipefail

here=$(mktemp -d)
trap 'rm -rf "$here"' EXIT
python3 -m venv "$here/python"
"$here/python/bin/pip" -q --disable-pip-version-check install PYSCSI==2.1.0

"$here/python/bin/python" - <<'EOF'
import sys

from pyscsi.pyscsi.scsi_device import SCSIDevice

try:

    class LoggingDevice(SCSIDevice):
        def execute(self, command):
            return super().execute(command)

except TypeError as error:
    print(f"TypeError: {error}")
else:
    sys.exit("changed: a subclass can use super()")


class PlainDevice(SCSIDevice):
    pass


if issubclass(PlainDevice.CheckCondition, SCSIDevice.CheckCondition):
    sys.exit("changed: a handler for the parent's CheckCondition catches that of the subclass")
EOF
echo "as found: super() raises TypeError, and the subclass has an unrelated CheckCondition"
