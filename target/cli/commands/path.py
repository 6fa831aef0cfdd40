"""The commands of ``pairvol path``, with which root decides what the array's service can reach. [IO]"""

import argparse
import asyncio
import json
import os
from collections.abc import Awaitable, Callable

from storage_model.errors import ErrorCode, UserError
from storage_model.process.service import is_service
from storage_model.quoting import escape_controls
from target.api.command import IS_CHANGED
from target.cli.paths.commands import print_problem, warn_of_activation
from target.cli.paths.grants import Grants, Holder, Installation, open_grants
from target.cli.paths.needs import Need
from target.cli.paths.permissions import PathUse, ServiceAccount
from target.cli.systemd import ARRAY_SERVICE
from target.command_framework.command import LocalCommand
from target.runtime.output.blocks import Table
from target.runtime.output.streams import render
from target.volumes.linux.block_device import find_stable_path

_GRANT_EPILOG = """\
Commands that name a path grant it themselves if they run with sudo. An error of the array shows this command if a grant
is missing. A missing file is created. The array can create any file in a granted directory.

example:
  sudo pairvol path grant /dev/vg0/db"""

type _Work = Callable[[Grants, argparse.Namespace], Awaitable[None]]


def _as_root(work: _Work) -> Callable[[argparse.Namespace], int]:
    """Return the ``run`` function of a command that works on the locked list of grants."""

    async def run_locked(account: ServiceAccount, args: argparse.Namespace) -> None:
        async with open_grants(Installation(account)) as grants:
            await work(grants, args)
        for problem in grants.problems:
            print_problem(problem)

    def run(args: argparse.Namespace) -> int:
        if os.geteuid() != 0:
            raise UserError(f"{args.verb} needs root", fix="repeat it with sudo", code=ErrorCode.UNAUTHORIZED)
        if (account := ServiceAccount.find(ARRAY_SERVICE.name)) is None:
            fix = "an array that does not run as that service has the rights of its user, and needs no grants"
            raise UserError(f"the service {ARRAY_SERVICE.name} has not been set up", fix=fix)

        asyncio.run(run_locked(account, args))
        return 0

    return run


def _add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as a JSON object")


def _add_path(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("path", type=os.path.abspath, metavar="PATH", help="a file, a block device or a directory")
    _add_json(parser)


def _add_grant_arguments(parser: argparse.ArgumentParser) -> None:
    _add_path(parser)
    parser.add_argument("--read-only", action="store_true", help="for a secret, an image or a write-protected volume")


def _add_revoke_arguments(parser: argparse.ArgumentParser) -> None:
    _add_path(parser)
    parser.add_argument(
        "--forget", "--force", action="store_true", help="forget the grant even if its file system is absent"
    )


def _print_change(args: argparse.Namespace, path: str, outcome: str, *, is_changed: bool) -> None:
    print(
        json.dumps({"path": path, IS_CHANGED: is_changed}, indent=2)
        if args.json
        else escape_controls(f"{path} {outcome}")
    )


async def _grant(grants: Grants, args: argparse.Namespace) -> None:
    path = find_stable_path(args.path)
    if args.read_only:
        use = PathUse.PROTECTED_VOLUME if path.startswith("/dev/") else PathUse.INPUT
    else:
        use = PathUse.DIRECTORY if os.path.isdir(path) else PathUse.VOLUME  # noqa: ASYNC240 - nothing else runs in this loop
    is_new = all((each.path, each.use) != (path, use) for each in grants.grants)

    await grants.add(Need(path, use, may_create=True), Holder.SITE)
    await grants.follow_record()
    _print_change(args, path, f"is granted to the service {ARRAY_SERVICE.name}, as a {use}", is_changed=is_new)
    if use is PathUse.VOLUME:
        warn_of_activation([path], is_service=True)


async def _revoke(grants: Grants, args: argparse.Namespace) -> None:
    found = [each for each in grants.grants if each.path in (args.path, find_stable_path(args.path))]
    await grants.revoke(found, should_forget=args.forget)
    if grants.problems and not args.forget:
        raise grants.problems[0]
    outcome = "is revoked; an open volume keeps it until the array restarts" if found else "was not granted"
    _print_change(args, args.path, outcome, is_changed=bool(found))


async def _list(grants: Grants, args: argparse.Namespace) -> None:
    rows = [(each.path, str(each.use), str(each.holder)) for each in grants.grants]
    if args.json:
        print(json.dumps({"paths": [{"path": path, "use": use, "holder": by} for path, use, by in rows]}, indent=2))
    elif rows:
        print(render([Table(("PATH", "USE", "GRANTED FOR"), rows)]))
    else:
        print(f"no path is granted outside {ARRAY_SERVICE.state_dir}")


def _add_apply_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--start", action="store_true", help="also for files, and for /etc/pairvol/array.toml")


async def _apply(grants: Grants, args: argparse.Namespace) -> None:
    await grants.apply(is_start=args.start)
    if not is_service():  # the units would repeat it at each change
        warn_of_activation(sorted({each.path for each in grants.grants if each.is_store_device}), is_service=True)


COMMANDS = [
    LocalCommand("path list", "list the paths that the array's service can reach", _as_root(_list), _add_json),
    LocalCommand(
        "path grant",
        "let the array's service reach a path",
        _as_root(_grant),
        _add_grant_arguments,
        epilog=_GRANT_EPILOG,
    ),
    LocalCommand("path revoke", "take a path away from the array's service", _as_root(_revoke), _add_revoke_arguments),
    LocalCommand(
        "path apply",
        "renew the grants of devices, and revoke those of removed volumes; the units run this",
        _as_root(_apply),
        _add_apply_arguments,
    ),
]
