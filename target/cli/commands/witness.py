"""The commands ``pairvol witness serve``, ``token``, ``set`` and ``remove``. [IO]"""

import argparse
import asyncio
import os
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.secret import SecretSource
from storage_model.options.token import WitnessToken
from storage_model.process.locations import default_witness_dir
from storage_model.process.secret_files import read_secret_file
from storage_model.process.service import configure_logging, is_service
from storage_model.process.standard_streams import non_blocking_streams, print_checked
from storage_model.process.user_files import open_file, read_limited, require_text
from storage_model.shell import format_command, join_lines
from target.api.commands.witness import WITNESS_REMOVE, WITNESS_SET, WitnessResult
from target.api.plan import Loss, LossKind, Plan
from target.api.prompt import confirm_plan
from target.catalog.witness import WitnessSettings
from target.cli.commands.setup import parse_port, warn_if_loopback_name
from target.cli.systemd import WITNESS_SERVICE
from target.command_framework.client import array_command
from target.command_framework.command import LocalCommand
from target.command_framework.confirmation import add_confirmations, read_consent
from target.management.setup.options import WITNESS_PORT

MAX_WITNESS_FILE_BYTES = 16 << 10
"""The limit for each file of ``witness set``, because one API request carries them all."""
_ETCD_OPTIONS = ("ca", "certificate", "private_key", "user", "password_file", "keep_credentials")


def _add_state_dir(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-a",
        "--state-dir",
        metavar="DIR",
        help="default: /var/lib/pairvol-witness for root, else ~/.local/state/pairvol-witness",
    )


def _find_state_dir(args: argparse.Namespace) -> Path:
    return Path(os.path.abspath(args.state_dir)) if args.state_dir else default_witness_dir()


def _add_serve_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--address", metavar="IP", help="the address or host name at which both sites reach this machine; remembered"
    )
    parser.add_argument("--port", type=parse_port, metavar="N", help=f"default: {WITNESS_PORT}; remembered")
    parser.add_argument("--listen", metavar="IP", help="the local address behind NAT (default: --address); remembered")
    _add_state_dir(parser)
    modes = parser.add_mutually_exclusive_group()
    WITNESS_SERVICE.add_option(modes)
    modes.add_argument("--insecure", action="store_true", help="for tests on loopback: no TLS and no token")


@non_blocking_streams()
def _serve(args: argparse.Namespace) -> int:
    """Run the witness: without TLS for tests, as a new systemd service, or else in this process."""
    from target.management.setup.witness_service import WitnessDirectory, serve_insecurely  # slow to import

    configure_logging("info")
    path = _find_state_dir(args)
    if args.insecure:
        asyncio.run(serve_insecurely(path, args.listen or args.address or "127.0.0.1", args.port or WITNESS_PORT))
        return 0

    if args.systemd:
        WITNESS_SERVICE.check(path)
    directory = WitnessDirectory(path)
    token = directory.prepare(args.address, args.port, args.listen)
    warn_if_loopback_name(directory.read_listen_host())

    if args.systemd:
        WITNESS_SERVICE.start()
        print(f"The witness is running at {token.address}, as the service {WITNESS_SERVICE.name}.")
        print(_format_token(token, "sudo pairvol", "init --systemd"))
        return 0

    # The output of a service goes to the journal, which must not get the secret token.
    hint = format_command("To print its token, run: pairvol witness token --state-dir {}", path)
    text = hint if is_service() else _format_token(token)
    asyncio.run(directory.serve(lambda: print_checked(f"The witness is running at {token.address}.", text)))
    return 0


def _format_token(token: WitnessToken, program: str = "pairvol", init: str = "init") -> str:
    return format_command(
        "Keep its token secret. If both sites are already set up, run this at one of them:\n"
        "  {program} witness set {token}\n"
        "Otherwise, run this at the first site, with its name and address:\n"
        "  {program} {init:option} SITE --address IP --witness {token}",
        program=program.split(),
        init=init.split(),
        token=token.encode(),
    )


def _add_token_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rotate",
        action="store_true",
        help="replace the token; there is no automatic failover until pairvol witness set gives it to the sites",
    )
    add_confirmations(parser)
    _add_state_dir(parser)


def _print_token(args: argparse.Namespace) -> int:
    from target.management.setup.witness_service import WitnessDirectory

    directory = WitnessDirectory(_find_state_dir(args))
    token = directory.read_token()

    if args.rotate:
        text = "the sites have no automatic failover until you run pairvol witness set with the new token"
        plan = Plan(("replace the token",), (Loss(LossKind.REDUNDANCY, "witness", text),))
        confirm_plan(plan, read_consent(args))
        token = directory.rotate()

    news = "rejects the old token. There is no automatic failover until the sites have the new one"
    print(f"The witness at {token.address} {news}." if args.rotate else f"The witness is at {token.address}.")
    print(_format_token(token))
    return 0


def _add_set_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "endpoints",
        nargs="+",
        metavar="TOKEN",
        help="the token of pairvol witness serve (-: standard input), or the URL of each member of an etcd cluster",
    )
    parser.add_argument("--ca", metavar="FILE", help="the CA that signed etcd's certificate (default: the system's)")
    parser.add_argument("--certificate", metavar="FILE", help="the client certificate of both sites for etcd")
    parser.add_argument("--private-key", metavar="FILE", help="its private key")
    parser.add_argument("--user", metavar="NAME", help="the etcd user")
    parser.add_argument("--password-file", metavar="FILE", help="the file with that user's password")
    parser.add_argument(
        "--keep-credentials", action="store_true", help="for each omitted option, keep the current setting"
    )


def _build_request(args: argparse.Namespace) -> WitnessSettings:
    """Return the settings with the contents of their files, which the array's user may be unable to read."""
    from target.management.setup.witness_access import find_token, resolve_token  # slow to import

    etcd_options = [f"--{key.replace('_', '-')}" for key in _ETCD_OPTIONS if getattr(args, key)]
    if token := find_token(args.endpoints, etcd_options):
        return resolve_token(token)

    if bool(args.certificate) != bool(args.private_key):
        raise UserError("--certificate and --private-key must be given together")
    if bool(args.user) != bool(args.password_file) and not args.keep_credentials:
        raise UserError("--user and --password-file must be given together")

    return WitnessSettings(
        tuple(args.endpoints),
        args.keep_credentials,
        args.user,
        _read("--ca", args.ca),
        _read("--certificate", args.certificate),
        _read("--private-key", args.private_key, is_secret=True),
        _read("--password-file", args.password_file, is_secret=True),
    )


def _read(option: str, path: str | None, *, is_secret: bool = False) -> str | None:
    """Return the text of the file that ``option`` names, if any. A secret's file must be private. Raises UserError."""
    if path is None:
        return None

    source = SecretSource(path, key_label=option)
    if is_secret:
        return require_text(read_secret_file(source, MAX_WITNESS_FILE_BYTES), source.location)
    with open_file(path, source.location) as file:
        return require_text(read_limited(file, source.location, MAX_WITNESS_FILE_BYTES), source.location)


def _format(result: WitnessResult) -> str:
    lines = [
        f"the witness of both sites is {', '.join(result.endpoints)}" if result.endpoints else "the witness is removed"
    ]
    lines += [f"protected: {', '.join(result.protected)}"] if result.protected else []
    return join_lines(lines + [f"{name}: NOT PROTECTED: {reason}" for name, reason in result.unprotected.items()])


COMMANDS = [
    LocalCommand(
        "witness serve", "run the witness, at a third location, and print its token", _serve, _add_serve_arguments
    ),
    LocalCommand(
        "witness token", "print or rotate the token, on the witness's machine", _print_token, _add_token_arguments
    ),
    array_command(WITNESS_SET, "replace the witness at both sites", _format, _add_set_arguments, _build_request),
    array_command(WITNESS_REMOVE, "remove the witness at both sites", _format),
]
