"""The command ``pairvol demo``. [IO]"""

import argparse

from storage_model.errors import UserError
from target.cli.command import LocalCommand
from target.demo.options import SITE_NAMES, FailedComponent, Options

_EPILOG = """\
The demo sets up two sites on loopback, in a temporary directory, and needs no root. In part 1, two cluster hosts race
for a quorum disk, and their heartbeat is cut. In part 2, they write to an active/active volume, and a site is lost.

failures (the owner is the host that wins the first race, and the standby is the other):
  heartbeat      the hosts lose contact; one takes over, and the other is locked out
  owner          the owner dies; the standby takes over
  standby        the standby dies; the owner continues
  link           the sites lose all contact; the owner keeps the quorum disk
  owner-array    the owner's array dies; no host can win until the operator forces a takeover
  standby-array  the standby's array dies; the owner keeps the quorum disk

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
    text = "run only part 1, with this failure; see below"
    parser.add_argument("--fail", choices=[each.value for each in FailedComponent], metavar="FAILURE", help=text)
    parser.add_argument("--first", choices=SITE_NAMES, help="give this site's host a head start in the first race")
    text = "run only the first race, on an ordinary replicated volume: both hosts win"
    parser.add_argument("--without-shims", action="store_true", help=text)


def _run(args: argparse.Namespace) -> int:
    for name in ("keep", "watch", "fail"):
        if args.without_shims and getattr(args, name):
            raise UserError("--without-shims ends after the first race", fix=f"omit --{name}")
    from target.demo.run import run_demo  # slow to import, and --help does not need it

    options = Options(
        failure=FailedComponent(args.fail or FailedComponent.HEARTBEAT),
        first_site=args.first,
        has_shims=not args.without_shims,
        has_site_loss=args.fail is None,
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
