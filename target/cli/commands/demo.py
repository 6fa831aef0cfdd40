"""The command ``pairvol demo``. [IO]"""

import argparse

from storage_model.errors import UserError
from target.command_framework.command import LocalCommand
from target.demo.options import SITE_NAMES, Options

_EPILOG = """\
The demo sets up two sites and a witness on loopback, in a temporary directory, and needs no root. Two cluster hosts
race for a quorum disk. Their heartbeat is cut, and the owner keeps the disk. Then the owner's site is lost, the other
host takes over, and the site returns.

exit status:
  0    all checks passed
  1    a check or a step failed, as with --without-shims
  2    invalid arguments
  130  Ctrl-C before the last check
"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    text = "show every step and check, with the patent's figure numbers and pair states"
    parser.add_argument("-v", "--verbose", action="store_true", help=text)
    text = "keep both sites running until Ctrl-C, for your own initiator and commands"
    parser.add_argument("--keep", action="store_true", help=text)
    text = "run slowly, to be followed in the web UI; implies --keep"
    parser.add_argument("--watch", action="store_true", help=text)
    parser.add_argument("--first", choices=SITE_NAMES, help="give this site's host a head start in the race")
    text = "run only the race, on an ordinary replicated volume: both hosts win"
    parser.add_argument("--without-shims", action="store_true", help=text)


def _run(args: argparse.Namespace) -> int:
    for name in ("keep", "watch"):
        if args.without_shims and getattr(args, name):
            raise UserError("--without-shims ends after the race", fix=f"omit --{name}")

    from target.demo.run import run_demo  # slow to import, and --help does not need it

    # The winner's site is killed, so a viewer must know in advance which web UI stays up.
    default_first_site = SITE_NAMES[0] if args.watch else None
    options = Options(
        first_site=args.first or default_first_site,
        has_shims=not args.without_shims,
        is_verbose=args.verbose,
        is_watched=args.watch,
        should_keep=args.keep or args.watch,
    )
    return run_demo(options)


COMMANDS = [
    LocalCommand(
        "demo", "show a quorum disk race and the loss of a site on this machine", _run, _add_arguments, epilog=_EPILOG
    )
]
