"""The command ``pairvol guest fetch``, which fills the cache from which Linux hosts boot. [IO]"""

import argparse

from storage_model.errors import UserError
from target.command_framework.command import LocalCommand

_DESCRIPTION = """\
Download, verify and install the Debian system of the fixtures linux_host and linux_cluster, boot it once, and
print its versions. This needs no root. A test would download it too, so use this to give that its own step in CI."""
_EPILOG = """\
The cache is pairvol/linux-host in $XDG_CACHE_HOME or ~/.cache. Each set of packages has its own layer there, so repeat
the command for each set that the tests use.

environment:
  PAIRVOL_DEBIAN_MIRROR   the URL of a mirror or a snapshot (default: from apt's sources, or else debootstrap's)
  PAIRVOL_DEBIAN_KEYRING  the file with its keys (default: from the package debian-archive-keyring)
  PAIRVOL_DEBIAN_SUITE    the suite (default: trixie, or testing if this machine's C library is newer)

example:
  pairvol guest fetch --cluster --package postgresql"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--cluster", action="store_true", help="add the packages of linux_cluster")
    parser.add_argument(
        "--package", nargs="+", action="extend", default=[], metavar="NAME[=VERSION]", help="add Debian packages"
    )
    parser.add_argument("--kernel", metavar="debian|PATH", help="add QEMU, and boot this kernel")


def _fetch(args: argparse.Namespace) -> int:
    # --help imports this module.
    from target.testing.linux.fetch import CLUSTER_PACKAGES
    from target.testing.linux.fetch_kernel import USER_MODE
    from target.testing.linux.network import LinuxNetwork

    packages = [*args.package, *(CLUSTER_PACKAGES if args.cluster else ())]
    with LinuxNetwork() as network:
        host = network.add_host(packages=packages, kernel=args.kernel or USER_MODE)
        try:
            host.prepare()
        except TimeoutError as error:
            raise UserError.of(error) from None
    print(host.versions)
    return 0


COMMANDS = (
    LocalCommand(
        "guest fetch",
        "download and install the guest of linux_host, ahead of the tests",
        run=_fetch,
        add_arguments=_add_arguments,
        description=_DESCRIPTION,
        epilog=_EPILOG,
    ),
)
