"""The paths that root has granted to the array's service, which has no right to any other. [IO]

1. Before ``sudo pairvol`` sends a command that names a path, it grants that path (:func:`granted_for_command`).
   ``target.cli.paths.permissions`` makes the changes, and ``paths.json`` records them.
2. If the command is refused, or is a dry run, the grant is revoked. Otherwise the site record holds it.
3. ``pairvol path apply`` revokes the grants that the record has used and no longer uses, and repeats the others,
   because a device node loses its ACL when it is recreated. It runs before the array starts, when the record changes,
   and from a udev rule for each granted device.

Only root's command line and root's files add a path. The array can make a grant end, but never begin.
"""

import asyncio
import fcntl
import os
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import ErrorCode, UserError, fix_for_file
from storage_model.formats import Stored
from storage_model.process.locations import SYSTEM_STATE_DIR
from target.api.client import CannotConnect
from target.cli.paths.needs import Need, RecordedStores, list_config_needs
from target.cli.paths.permissions import Account, Change, ChangePlanner, Use, set_acl_entry, undo_change
from target.volumes.file_system import sync_parent_directory
from target.volumes.path_errors import explain_open_error
from target.volumes.store_access import StoreUnresponsive, access_store

MAX_GRANTS = 4096
ACCESS_TIMEOUT_SECONDS = 10.0
LOCK_TIMEOUT_SECONDS = 60.0
_LOCK_POLL_SECONDS = 0.05
_UDEV_HEADER = "# Written by pairvol. Gives its service the devices of pairvol path list when they appear.\n"
_UDEV_RUN = 'RUN+="/bin/systemctl --no-block restart pairvol-paths.service"'


class Holder(StrEnum):
    """The owner of a grant, which determines its end."""

    COMMAND = "a running command"
    SITE = "the site"
    CONFIG = "array.toml"


class Grant(Stored, frozen=True):
    """A path, with the ``changes`` that it needs by real path. ``process`` is the ID of a holding command."""

    path: str
    use: Use
    holder: Holder
    changes: dict[str, Change]
    process: int = 0
    was_used: bool = False
    """True once the site record has named the path. Until then, a pending join or move may need it."""

    @property
    def key(self) -> tuple[str, Use, Holder, int]:
        return self.path, self.use, self.holder, self.process

    @property
    def is_device(self) -> bool:
        return self.use in (Use.VOLUME, Use.PROTECTED_VOLUME) and self.path.startswith("/dev/")


class _GrantFile(Stored, frozen=True):
    grants: tuple[Grant, ...] = ()


@dataclass(frozen=True, slots=True)
class Installation:
    """The user of the array's service, and the files that define its grants."""

    account: Account
    state_dir: Path = SYSTEM_STATE_DIR
    config_file: Path = Path("/etc/pairvol/array.toml")
    grant_file: Path = Path("/etc/pairvol/paths.json")
    udev_rules: Path = Path("/etc/udev/rules.d/99-pairvol.rules")
    lock_file: Path = Path("/run/pairvol-paths.lock")


class Grants:
    """The list of grants. Create it with :func:`open_grants`. The methods raise UserError.

    ``problems`` has the errors that concern only one of several paths, and did not stop the work.
    """

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._account = installation.account
        self.problems: list[UserError] = []
        try:
            self.grants = _GrantFile.decode(installation.grant_file.read_bytes()).grants
        except FileNotFoundError:
            self.grants = ()
        except ValueError:
            fix = "delete it, and repeat pairvol path grant for each device"
            raise UserError(f"{installation.grant_file} is damaged", fix=fix) from None

    async def add(self, need: Need, holder: Holder, process: int = 0) -> None:
        """Grant a path. If it has been granted to ``holder`` before, restore the changes that have been lost."""
        new = Grant(need.path, need.use, holder, {}, process)
        old = next((each for each in self.grants if each.key == new.key), None)
        if old is None and len(self.grants) >= MAX_GRANTS:
            raise UserError(f"{MAX_GRANTS} paths are granted already", fix="revoke some with pairvol path revoke")
        planner = ChangePlanner(self._account, _combine(self.grants))
        try:
            await _access(need.path, partial(planner.plan, need.path, need.use, may_create=need.may_create))
            new = replace(old or new, changes=planner.changes)
            before = _combine(self.grants)
            self._save([*(each for each in self.grants if each is not old), new])  # first, so that no change is lost
            await self._reduce(before)
            combined = _combine(self.grants)
            for path, change in new.changes.items():
                if change.permissions:
                    await _access(path, partial(set_acl_entry, self._account, path, combined[path].permissions))
        except (OSError, UserError) as error:
            if old is None:
                before = _combine([*self.grants, replace(new, changes=dict(planner.changes))])
                self._save(each for each in self.grants if each.key != new.key)
                await self._reduce(before)
            raise (error if isinstance(error, UserError) else _explain(need, error)) from None

    async def revoke(self, grants: Collection[Grant]) -> None:
        """End grants. One whose disk does not respond stays in the list, so that it is revoked later."""
        for grant in grants:
            before = _combine(self.grants)
            remaining = [each for each in self.grants if each.key != grant.key]
            if await self._reduce(before, _combine(remaining)):
                self._save(remaining)

    async def _reduce(self, before: dict[str, Change], after: dict[str, Change] | None = None) -> bool:
        """Undo the changes that are no longer needed. Return False if a disk has not responded."""
        after = _combine(self.grants) if after is None else after
        for path, change in reversed(before.items()):
            try:
                if path not in after:
                    await _access(path, partial(undo_change, self._account, path, change))
                elif change.permissions & ~after[path].permissions:
                    await _access(path, partial(set_acl_entry, self._account, path, after[path].permissions))
            except FileNotFoundError:
                continue
            except StoreUnresponsive as error:
                self.problems.append(error)
                return False
            except (OSError, UserError) as error:
                fix = f"remove the access of user {self._account.name} with setfacl or chown"
                self.problems.append(UserError(f"cannot revoke {path}: {error}", fix=fix))
        return True

    def pass_to_site(self, grants: Collection[Grant]) -> None:
        """Make the grants of a command outlast it."""
        passed = [replace(each, holder=Holder.SITE, process=0) for each in grants]
        replaced = {each.key for each in (*grants, *passed)}
        self._save([*(each for each in self.grants if each.key not in replaced), *passed])

    async def follow_record(self) -> None:
        """Revoke the grants that the site record has used, and no longer uses."""
        if not self.grants or (stores := RecordedStores.read(self._installation.state_dir)) is None:
            return
        used = {each.key for each in self.grants if stores.includes(each.path, each.use)}
        self._save(replace(each, was_used=True) if each.key in used else each for each in self.grants)
        ended = [each for each in self.grants if each.was_used and each.key not in used]
        parents = {os.path.dirname(each.path) for each in self.grants if each.holder is Holder.CONFIG}
        await self.revoke([each for each in ended if each.holder is Holder.SITE and each.path not in parents])

    async def end_commands(self, grants: Collection[Grant]) -> None:
        """End the grants of commands that have failed. The site keeps the store of a volume that it has recorded."""
        stores = RecordedStores.read(self._installation.state_dir) if grants else None
        files = [each for each in grants if each.use is not Use.DIRECTORY]
        used = [each for each in files if stores is not None and stores.includes(each.path, each.use)]
        self.pass_to_site(used)
        await self.revoke([each for each in grants if each not in used])

    async def apply(self, *, is_start: bool) -> None:
        """Revoke the grants that have ended, and repeat those of devices or, before the array starts, all."""
        await self.end_commands([each for each in self.grants if each.process and not _is_running(each.process)])
        await self.follow_record()
        for grant in self.grants:
            if grant.is_device or (is_start and grant.holder is Holder.SITE):
                await self._try_to_add(Need(grant.path, grant.use), grant.holder, grant.process)
        if is_start:
            await self.follow_config(should_revoke=True)

    async def follow_config(self, *, should_revoke: bool) -> None:
        """Grant the hand-written file and its paths. With ``should_revoke``, also end the grants of other paths."""
        path = str(self._installation.config_file)
        try:
            needs = list_config_needs(self._account, path)
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}", fix=fix_for_file(error)) from None
        granted = {(each.path, each.use): each for each in self.grants if each.holder is Holder.CONFIG}
        for need in needs:
            is_new = (need.path, need.use) not in granted  # otherwise a missing file is on a late mount
            await self._try_to_add(replace(need, may_create=need.may_create and is_new), Holder.CONFIG)
        if should_revoke:
            needed = {(each.path, each.use) for each in needs}
            await self.revoke([grant for key, grant in granted.items() if key not in needed])

    async def _try_to_add(self, need: Need, holder: Holder, process: int = 0) -> None:
        try:
            await self.add(need, holder, process)
        except UserError as error:
            self.problems.append(error)

    def _save(self, grants: Iterable[Grant]) -> None:
        ordered = tuple(sorted(grants, key=lambda each: each.key))
        if ordered == self.grants:
            return
        _replace_file(self._installation.grant_file, _GrantFile(ordered).encode() if ordered else "", 0o600)
        if (rules := format_udev_rules(ordered)) != format_udev_rules(self.grants):
            _replace_file(self._installation.udev_rules, rules, 0o644)
        self.grants = ordered


@asynccontextmanager
async def open_grants(installation: Installation) -> AsyncIterator[Grants]:
    """Lock and yield the list of grants. Raises UserError."""
    try:
        with _open_lock_file(installation.lock_file) as lock:
            for _ in range(int(LOCK_TIMEOUT_SECONDS / _LOCK_POLL_SECONDS)):
                if _try_to_lock(lock.fileno()):
                    break
                await asyncio.sleep(_LOCK_POLL_SECONDS)
            else:
                raise UserError("another command is changing the granted paths", fix="repeat the command")
            yield Grants(installation)
    except OSError as error:
        raise UserError(
            f"{error.filename or installation.grant_file}: {error.strerror}", fix=fix_for_file(error)
        ) from None


@asynccontextmanager
async def granted_for_command(
    installation: Installation, needs: Collection[Need], on_problem: Callable[[UserError], None], *, is_dry_run: bool
) -> AsyncIterator[None]:
    """Grant ``needs`` for the command in the block, and keep those that last if it succeeds. Raises UserError.

    They are also kept if the outcome is unknown, because the command then continues in the array.
    """
    process = os.getpid()
    is_refused = True
    try:
        async with open_grants(installation) as grants:
            for need in needs:
                await grants.add(need, Holder.COMMAND, process)
        is_refused = False
        yield
    except UserError as error:
        is_refused = is_refused or not _may_continue(error)
        raise
    finally:
        async with open_grants(installation) as grants:
            own = [each for each in grants.grants if each.process == process]
            if is_dry_run:
                await grants.revoke(own)
            elif not is_refused:
                lasting = {(each.path, each.use) for each in needs if not each.is_temporary}
                grants.pass_to_site([each for each in own if (each.path, each.use) in lasting])
            await grants.end_commands([each for each in grants.grants if each.process == process])
            await grants.follow_record()
        for problem in grants.problems:
            on_problem(problem)


@asynccontextmanager
async def granted_for_reload(
    installation: Installation, on_problem: Callable[[UserError], None], *, is_dry_run: bool
) -> AsyncIterator[None]:
    """Grant the paths of the hand-written file for the reload in the block. Raises UserError.

    Afterwards, the grants are those of the file that is in effect: the new one, or the old one after a refusal.
    """
    async with open_grants(installation) as grants:
        before = {each.key for each in grants.grants}
        await grants.follow_config(should_revoke=False)
        added = {each.key for each in grants.grants} - before
    for problem in grants.problems:
        on_problem(problem)
    try:
        yield
    except UserError as error:
        if not _may_continue(error):
            await _revoke_by_key(installation, added)
        raise
    if is_dry_run:
        await _revoke_by_key(installation, added)
    else:
        async with open_grants(installation) as grants:
            await grants.follow_config(should_revoke=True)


async def _revoke_by_key(installation: Installation, keys: Collection[object]) -> None:
    async with open_grants(installation) as grants:
        await grants.revoke([each for each in grants.grants if each.key in keys])


def format_udev_rules(grants: Iterable[Grant]) -> str:
    """Return the rules for the devices of ``grants``, or "". A rule that matches too many devices grants nothing."""
    names = {re.sub(r"[^A-Za-z0-9/:.+_-]", "*", each.path.removeprefix("/dev/")) for each in grants if each.is_device}
    rules = [
        f'ACTION!="remove", SUBSYSTEM=="block", {key}=="{name}", {_UDEV_RUN}\n'
        for name in sorted(names)
        for key in ("KERNEL", "SYMLINK")
        if key == "SYMLINK" or "/" not in name
    ]
    return "".join([_UDEV_HEADER, *rules]) if rules else ""


def _combine(grants: Iterable[Grant]) -> dict[str, Change]:
    combined: dict[str, Change] = {}
    for grant in grants:
        for path, change in grant.changes.items():
            combined[path] = combined.get(path, Change()) | change
    return combined


async def _access(path: str, work: Callable[[], None]) -> None:
    await access_store(Path(path), work, ACCESS_TIMEOUT_SECONDS)


def _explain(need: Need, error: OSError) -> UserError:
    if need.use in (Use.VOLUME, Use.PROTECTED_VOLUME):
        is_read_only = need.use is Use.PROTECTED_VOLUME
        return explain_open_error(
            Path(need.path), error.errno, should_create=need.may_create, is_read_only=is_read_only
        )
    return UserError(f"{need.path}: {error.strerror}", fix=fix_for_file(error))


def _may_continue(error: UserError) -> bool:
    """Return True if the array may still complete the command that has raised ``error``."""
    return error.code in (ErrorCode.UNREACHABLE, ErrorCode.UNFINISHED) and not isinstance(error, CannotConnect)


def _is_running(process: int) -> bool:
    return os.path.exists(f"/proc/{process}")


def _open_lock_file(path: Path) -> BinaryIO:
    return open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb")


def _try_to_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _replace_file(path: Path, text: str, mode: int) -> None:
    """Replace one of root's files atomically and durably, or delete it if ``text`` is empty."""
    if not text:
        path.unlink(missing_ok=True)
        return
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
        path.parent.chmod(0o755)
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode), "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    sync_parent_directory(path)
