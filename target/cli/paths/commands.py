"""The paths that each command names, and their grant around the command. [IO]"""

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.process.locations import SYSTEM_STATE_DIR, SYSTEM_USER
from storage_model.shell import format_command
from target.api.command import DRY_RUN
from target.api.commands.configuration import POOL_PREFIX, RELOAD, STORE_SET
from target.api.commands.stores import VOLUME_MOVE, is_url
from target.api.commands.volumes import VOLUME_ADD, VOLUME_REMOVE
from target.api.protocol import JsonObject
from target.backup.model.requests import BACKUP_PROMOTE, BACKUP_RESTORE
from target.cli.paths.grants import Installation, granted_for_command, granted_for_reload
from target.cli.paths.hiding import advise_filters
from target.cli.paths.needs import Need, list_ceph_needs
from target.cli.paths.permissions import PathUse, ServiceAccount
from target.command_framework.command import print_error
from target.volumes.linux.block_device import find_stable_path, is_block_device
from target.volumes.opening.private_files import adopt_file, read_shared_bits
from target.volumes.store_access import access_store


def find_installation(state_dir: Path, *, is_new: bool = False) -> Installation | None:
    """Return the installation if this is root, and the array on ``state_dir`` runs as the service or ``is_new``."""
    account = ServiceAccount.find(SYSTEM_USER)
    if account is None or os.geteuid() != 0 or os.path.realpath(state_dir) != os.path.realpath(SYSTEM_STATE_DIR):
        return None
    is_service = is_new or (state_dir.exists() and state_dir.stat().st_uid == account.uid)
    return Installation(account) if is_service else None


def _list_store_needs(account: ServiceAccount, request: JsonObject) -> list[Need]:
    """Return the needs of the option ``--store``."""
    if not (store := request.get("store")):
        return []
    if store.startswith(POOL_PREFIX):
        return list_ceph_needs(account, request.get("ceph_conf"), request.get("ceph_user"))
    return [Need(store, PathUse.DIRECTORY)]


def _list_volume_needs(account: ServiceAccount, request: JsonObject, *, has_size: bool = False) -> list[Need]:
    needs = []
    if (file := request.get("file")) and not is_url(file):
        use = PathUse.PROTECTED_VOLUME if request.get("write_protected") else PathUse.VOLUME
        needs.append(Need(file, use, may_create=has_size or bool(request.get("size"))))
    if request.get("rbd"):
        needs += list_ceph_needs(account, request.get("ceph_conf"), request.get("ceph_user"))
    return needs


def _list_restore_needs(account: ServiceAccount, request: JsonObject) -> list[Need]:
    needs = [Need(directory, PathUse.DIRECTORY)] if (directory := request.get("directory")) else []
    return needs + _list_volume_needs(account, request, has_size=True)


_NEEDS: dict[str, Callable[[ServiceAccount, JsonObject], list[Need]]] = {
    VOLUME_ADD.name: _list_volume_needs,
    VOLUME_MOVE.name: partial(_list_volume_needs, has_size=True),
    VOLUME_REMOVE.name: lambda account, request: [],  # so that its grant has ended when it returns
    STORE_SET.name: _list_store_needs,
    BACKUP_RESTORE.name: _list_restore_needs,
    BACKUP_PROMOTE.name: _list_restore_needs,
}


@asynccontextmanager
async def grant_paths(state_dir: Path, command: str, request: JsonObject) -> AsyncIterator[None]:
    """Grant the paths of the command that the block sends, if root sends it to the service. Raises UserError."""
    installation = find_installation(state_dir)
    is_dry_run = DRY_RUN in request
    file = request.get("file") or ""
    is_new_store = command in _NEEDS and not (is_dry_run or request.get("write_protected"))
    shared_bits = await _read_shared_bits(file) if is_new_store else 0

    if installation is not None and command == RELOAD.name:
        async with granted_for_reload(installation, print_problem, is_dry_run=is_dry_run):
            yield
    elif installation is not None and command in _NEEDS:
        needs = _NEEDS[command](installation.account, request)
        async with granted_for_command(installation, needs, print_problem, is_dry_run=is_dry_run):
            yield
    else:
        yield

    if shared_bits:
        _report_privacy(file, shared_bits, await _read_shared_bits(file))
    if is_new_store:
        warn_of_activation([file], is_service=installation is not None)


async def _read_shared_bits(file: str) -> int:
    with suppress(UserError):  # the array reports a hung mount
        return await access_store(Path(file), partial(read_shared_bits, file)) if file else 0
    return 0


def _report_privacy(file: str, old_bits: int, new_bits: int) -> None:
    if new_bits & stat.S_IRWXO:
        fix = format_command("run chmod o= {}, or change the options of its mount", file)
        print_problem(UserError(f"{file} is still open to every user of this machine", fix=fix))
    elif new_bits != old_bits:
        print_error(f"note: {file} is now private, because other users of this machine had access to the volume's data")


@contextmanager
def granted_for_setup(state_dir: Path, options: JsonObject, *, is_new: bool) -> Iterator[None]:
    """Like :func:`grant_paths`, for the ``options`` of ``init`` or ``join``, which run their own event loops."""
    files = [find_stable_path(file) for text in options.get("file", ()) if (file := text.partition("=")[2])]
    shared_bits = {file: bits for file in files if (bits := read_shared_bits(file))}

    if (installation := find_installation(state_dir, is_new=is_new)) is None:
        yield
        for file in shared_bits:
            if state_dir.stat().st_uid in (0, os.stat(file).st_uid):  # or else the array would lose its own access
                adopt_file(Path(file))
    else:
        with _granted_to_service(installation, options, files):
            yield

    for file, bits in shared_bits.items():
        _report_privacy(file, bits, read_shared_bits(file))
    warn_of_activation(files, is_service=installation is not None)


@contextmanager
def _granted_to_service(installation: Installation, options: JsonObject, files: Iterable[str]) -> Iterator[None]:
    needs = _list_store_needs(installation.account, options)
    needs += [Need(file, PathUse.VOLUME, may_create=True) for file in files]

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        granted = granted_for_command(installation, needs, print_problem, is_dry_run=False)
        runner.run(granted.__aenter__())
        try:
            yield
        finally:
            runner.run(granted.__aexit__(*sys.exc_info()))


def warn_of_activation(stores: Iterable[str], *, is_service: bool) -> None:
    """Print the settings for LVM and mdadm that the block devices among the new ``stores`` need."""
    for path in stores:
        is_device = path.startswith("/dev/") and is_block_device(Path(path))  # another path may be on a hung mount
        if is_device and (advice := advise_filters(path, is_service=is_service)):
            print(f"pairvol: warning: {advice}", file=sys.stderr)


def print_problem(problem: UserError) -> None:
    print_error(f"warning: {problem}")
