"""``scripts/ceph``: run a command or a shell with a temporary Ceph cluster."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.system.ceph.small_ceph import small_ceph


def main() -> int:
    """Run the command and return its exit status."""
    print("starting a monitor and three OSDs …", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="pairvol-ceph-") as directory, small_ceph(Path(directory)) as ceph:
        print(f"pool rbd serves; CEPH_CONF={ceph.conf}", file=sys.stderr)
        try:
            return subprocess.call(sys.argv[1:] or [os.environ.get("SHELL", "sh")], env=os.environ | ceph.variables)
        except OSError as error:
            sys.exit(f"scripts/ceph: {error.filename}: {error.strerror}")
        except KeyboardInterrupt:
            return 130


if __name__ == "__main__":
    sys.exit(main())
