"""The confirmation of losses on the command line. [IO]"""

import argparse

from target.api.plan import Consent


def add_confirmations(parser: argparse.ArgumentParser) -> None:
    """Add the options that :func:`read_consent` reads."""
    parser.add_argument(
        "--accept",
        action="append",
        default=[],
        metavar="KIND:OBJECT",
        help="accept this loss, such as redundancy:db, and no other; may be repeated",
    )
    parser.add_argument("--force", action="store_true", help="for scripts: accept every loss, even an unexpected one")


def add_advice(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--advice", metavar="ID", help="refuse unless pairvol health still gives the advice of this ID")


def read_consent(args: argparse.Namespace) -> Consent:
    """Return the losses that the command line accepts. Raises UserError."""
    return Consent.parse(args.accept, is_forced=args.force)
