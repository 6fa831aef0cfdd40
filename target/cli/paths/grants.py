"""The paths that root has granted to the array's service, which has no right to any other. [IO]

1. Before ``sudo pairvol`` sends a command that names a path, it grants that path (:func:`granted_for_command`).
   ``target.cli.paths.permissions`` makes the changes, and ``paths.json`` records them.
2. If the command is refused, or is a dry run, the grant is revoked. Otherwise the site record holds it, also if the
   outcome is unknown.
3. ``pairvol path apply`` revokes the grants of paths that were removed from the site record. It reapplies the others,
   because a device node loses its ACL when it is recreated. It runs before the array starts, when the record changes,
   and from a udev rule for each granted device.

Another udev rule hides the content of each granted device from the machine itself (``target.cli.paths.hiding``).

Only a command run by root, or a file owned by root, can grant a path. The array can cause a grant to be revoked, but
cannot create one.
"""

import asyncio
import fcntl
import os
import re
import subprocess
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import ErrorCode, UserError, fix_for_file
from storage_model.formats import Stored
from storage_model.process.atomic_files import write_atomically
from storage_model.process.locations import SYSTEM_STATE_DIR
from target.api.client import CannotConnect
from target.cli.paths.hiding import format_hiding_rules
from target.cli.paths.needs import Need, RecordedStores, list_config_needs
from target.cli.paths.permissions import (
    VOLUME_USES,
    AccessChange,
    ChangePlanner,
    PathUse,
    ServiceAccount,
    make_change,
    make_volume_private,
    undo_change,
)
from target.volumes.opening.path_errors import explain_open_error
from target.volumes.store_access import StoreUnresponsive, access_store

MAX_GRANTS = 4096
ACCESS_TIMEOUT_SECONDS = 10.0
LOCK_TIMEOUT_SECONDS = 60.0
_LOCK_POLL_SECONDS = 0.05
_UDEV_HEADER = "# Written by pairvol. Gives its service the devices of pairvol path list when they appear.\n"
_DROP_IN_HEADER = "# Written by pairvol. Starts its service after the mounts of pairvol path list, if any.\n[Unit]\n"
_UDEV_RUN = 'RUN+="/bin/systemctl --no-block restart pairvol-paths.service"'


class Holder(StrEnum):
    """The owner of a grant, which determines its end."""

    COMMAND = "a running command"
    SITE = "the site"
    CONFIG = "array.toml"
    NOBODY = "nobody (to be revoked)"


class PathGrant(Stored, frozen=True):
    """A granted path.

    ``changes`` has the permission changes that the grant needs, keyed by resolved path. ``process`` is the PID of the
    command that holds the grant, or 0.
    """

    path: str
    use: PathUse
    holder: Holder
    changes: dict[str, AccessChange]
    process: int = 0
    was_used: bool = False
    """True once the site record has named the path. Until then, a pending join or move may need it."""
    is_temporary: bool = False
    """True if the grant ends with its command, whatever the outcome."""
    ceph_client: str = ""

    @property
    def need(self) -> Need:
        return Need(self.path, self.use, ceph_client=self.ceph_client)

    @property
    def key(self) -> tuple[str, PathUse, str, Holder, int]:
        return self.path, self.use, self.ceph_client, self.holder, self.process

    @property
    def is_device(self) -> bool:
        return self.use in VOLUME_USES and self.path.startswith("/dev/")

    @property
    def is_store_device(self) -> bool:
        """True if hosts can write to the device. The machine may need the content of a write-protected one."""
        return self.is_device and self.use is PathUse.VOLUME and not self.is_temporary


class _GrantFile(Stored, frozen=True):
    grants: tuple[PathGrant, ...] = ()


@dataclass(frozen=True, slots=True)
class Installation:
    """The user of the array's service, and the files that define its grants."""

    account: ServiceAccount
    state_dir: Path = SYSTEM_STATE_DIR
    config_file: Path = Path("/etc/pairvol/array.toml")
    grant_file: Path = Path("/etc/pairvol/paths.json")
    udev_rules: Path = Path("/etc/udev/rules.d/99-pairvol.rules")
    lock_file: Path = Path("/run/pairvol-paths.lock")
    mount_order: Path = Path("/etc/systemd/system/pairvol.service.d/50-pairvol-mounts.conf")

    @property
    def hiding_rules(self) -> Path:
        """The rules that must follow those which identify a device (up to 63), and precede mdadm's (64)."""
        return self.udev_rules.with_name("63-z-pairvol.rules")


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

    async def add(self, need: Need, holder: Holder, process: int = 0, *, is_renewal: bool = False) -> None:
        """Give the array's user access to a path, and record that grant for ``holder``.

        If ``holder`` already has this grant, restore the permissions that have been lost, as on a recreated device
        node. ``is_renewal`` marks an automatic repetition, as opposed to a path that the operator has just named.
        """
        new = PathGrant(
            need.path, need.use, holder, {}, process, is_temporary=need.is_temporary, ceph_client=need.ceph_client
        )
        old = next((each for each in self.grants if each.key == new.key), None)
        if old is None and len(self.grants) >= MAX_GRANTS:
            raise UserError(f"{MAX_GRANTS} paths are granted already", fix="revoke some with pairvol path revoke")

        planner = ChangePlanner(self._account, _combine(self.grants), is_for_command=holder is Holder.COMMAND)
        if is_renewal and old is not None:
            plan = partial(planner.plan_renewal, need.path, need.use, old.changes)
        else:
            plan = partial(planner.plan, need.path, need.use, may_create=need.may_create)

        try:
            await _access(need.path, plan)
            new = replace(old or new, changes=planner.kept | planner.changes)

            # Record the grant before its ACL entries are set, so that they can be undone after a crash. Then remove the
            # permissions that only the old version of the grant needed.
            before = _combine(self.grants)
            self._save([*(each for each in self.grants if each is not old), new])
            await self._reduce(before)

            # Grants can share a file or directory, so its ACL entry gets the permissions of all of them.
            combined = _combine(self.grants)
            for path, change in planner.changes.items():
                if change.permissions:
                    await _access(path, partial(make_change, self._account, path, combined[path]))
        except (OSError, UserError) as error:
            # Undo a new grant, including the files that the planner has created. An existing grant stays.
            if old is None:
                before = _combine([*self.grants, replace(new, changes=dict(planner.changes))])
                self._save(each for each in self.grants if each.key != new.key)
                await self._reduce(before)
            raise (error if isinstance(error, UserError) else _explain(need, error)) from None

    async def revoke(self, grants: Collection[PathGrant], *, should_forget: bool = False) -> None:
        """End grants. One whose disk is absent stays in the list to be revoked later, unless ``should_forget``."""
        unfinished = []
        for grant in grants:
            remaining = [each for each in self.grants if each.key != grant.key]
            if await self._reduce(_combine(self.grants), _combine(remaining)) or should_forget:
                self._save(remaining)
            else:
                unfinished.append(grant)
        self._pass_to(Holder.NOBODY, unfinished)

    async def _reduce(self, before: dict[str, AccessChange], after: dict[str, AccessChange] | None = None) -> bool:
        """Undo the permission changes that ``before`` has and ``after``, by default the current grants, lacks.

        Return False if a disk is absent or has not responded, so that the attempt must be repeated.
        """
        after = _combine(self.grants) if after is None else after
        is_complete = True
        for path, change in reversed(before.items()):
            remaining = after.get(path)
            is_still_needed = remaining is not None and not change.permissions & ~remaining.permissions
            if is_still_needed:
                continue

            try:
                await _access(path, partial(undo_change, self._account, path, change, remaining))
            except FileNotFoundError:
                fix = "mount it and run pairvol path apply, or, if it is gone, run pairvol path revoke with --forget"
                self.problems.append(UserError(f"cannot revoke {path} yet: its directory is absent", fix=fix))
                is_complete = False
            except StoreUnresponsive as error:
                self.problems.append(error)
                return False
            except (OSError, UserError) as error:
                fix = f"remove the access of user {self._account.name} with setfacl or chown"
                self.problems.append(UserError(f"cannot revoke {path}: {error}", fix=fix))
        return is_complete

    def _pass_to(self, holder: Holder, grants: Collection[PathGrant]) -> None:
        """Give ``grants`` to ``holder``, and merge each with the one that it has for the same need."""
        old_keys = {each.key for each in grants}
        result = {each.key: each for each in self.grants if each.key not in old_keys}
        for grant in grants:
            passed = replace(grant, holder=holder, process=0, is_temporary=False)
            result[passed.key] = replace(passed, changes=_combine([result.get(passed.key, passed), passed]))
        self._save(result.values())

    async def follow_record(self) -> None:
        """Make the site record's new volume files private, and revoke the grants that it no longer uses."""
        if not self.grants or (stores := RecordedStores.read(self._installation.state_dir)) is None:
            return

        used = {each.key for each in self.grants if stores.includes(each.need)}
        for grant in self.grants:
            if grant.key in used and not grant.was_used and grant.use is PathUse.VOLUME:
                with suppress(OSError, UserError):  # the command warns if the file stays open
                    await _access(grant.path, partial(make_volume_private, self._account, grant.path))
        self._save(replace(each, was_used=True) if each.key in used else each for each in self.grants)

        ended = [each for each in self.grants if each.was_used and each.key not in used]
        parents = {os.path.dirname(each.path) for each in self.grants if each.holder is Holder.CONFIG}
        await self.revoke([each for each in ended if each.holder is Holder.SITE and each.path not in parents])

    async def end_command(self, process: int, *, is_refused: bool) -> None:
        """Pass the grants of a command to the site, and revoke the temporary ones.

        After a refusal, the site keeps only the stores that it has recorded.
        """
        own = [each for each in self.grants if each.process == process]
        lasting = [each for each in own if not each.is_temporary]
        if is_refused and lasting:
            stores = RecordedStores.read(self._installation.state_dir)
            files = [each for each in lasting if each.use is not PathUse.DIRECTORY]
            lasting = [each for each in files if stores is not None and stores.includes(each.need)]

        self._pass_to(Holder.SITE, lasting)
        await self.revoke([each for each in own if each not in lasting])

    async def apply(self, *, is_start: bool) -> None:
        """Revoke the grants that have ended, and repeat those of devices or, before the array starts, all."""
        await self.revoke([each for each in self.grants if each.holder is Holder.NOBODY])
        for process in {each.process for each in self.grants if each.process and not _is_running(each.process)}:
            await self.end_command(process, is_refused=False)  # it may continue in the array
        await self.follow_record()

        for grant in self.grants:
            is_held_device = grant.is_device and grant.holder is not Holder.NOBODY
            if is_held_device or (is_start and grant.holder is Holder.SITE):
                await self._try_to_add(grant.need, grant.holder, grant.process)
        if is_start:
            await self.follow_config(should_revoke=True)

    async def follow_config(self, *, should_revoke: bool) -> None:
        """Grant the hand-written file and its paths. With ``should_revoke``, also end the grants of other paths."""
        path = str(self._installation.config_file)
        try:
            needs = list_config_needs(self._account, path)
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}", fix=fix_for_file(error)) from None

        if needs is None:  # the array must read the file to report the syntax error
            await self._try_to_add(Need(path, PathUse.INPUT), Holder.CONFIG)
            return
        for need in needs:
            await self._try_to_add(need, Holder.CONFIG)

        if should_revoke:
            needed = {replace(each, may_create=False) for each in needs}
            await self.revoke(
                [each for each in self.grants if each.holder is Holder.CONFIG and each.need not in needed]
            )

    async def _try_to_add(self, need: Need, holder: Holder, process: int = 0) -> None:
        """Grant a path, or renew its grant. A renewal creates nothing, because the file may be on a late mount."""
        try:
            await self.add(need, holder, process, is_renewal=True)
        except UserError as error:
            self.problems.append(error)

    def _save(self, grants: Iterable[PathGrant]) -> None:
        ordered = tuple(sorted(grants, key=lambda each: each.key))
        if ordered == self.grants:
            return
        _replace_file(self._installation.grant_file, _GrantFile(ordered).encode() if ordered else "", 0o600)
        self.grants = ordered
        self.write_udev_rules()

    def write_udev_rules(self) -> None:
        """Bring the rules up to date, including those that an earlier version has written."""
        files = self._installation
        devices = [each.path for each in self.grants if each.is_store_device and each.holder is not Holder.NOBODY]
        _update_file(files.udev_rules, format_udev_rules(self.grants))
        has_changed = _update_file(files.hiding_rules, format_hiding_rules(devices, files.grant_file))

        # udev notices new rules only after some seconds, but probes the device as soon as the array has examined it.
        if has_changed and files.hiding_rules.is_relative_to("/etc/udev"):
            _request_reload("/bin/udevadm", "control", "--reload")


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

            grants = Grants(installation)
            grants.write_udev_rules()
            yield grants
            await asyncio.to_thread(_install_drop_in, installation.mount_order, format_mount_order(grants.grants))
    except OSError as error:
        raise UserError(
            f"{error.filename or installation.grant_file}: {error.strerror}", fix=fix_for_file(error)
        ) from None


@asynccontextmanager
async def granted_for_command(
    installation: Installation, needs: Collection[Need], on_problem: Callable[[UserError], None], *, is_dry_run: bool
) -> AsyncIterator[None]:
    """Give the array's user access to the paths in ``needs`` for the command in the block. Raises UserError.

    If the command succeeds, and is not a dry run, the grants stay. They also stay if the outcome is unknown, because
    the command may then continue in the array.
    """
    process = os.getpid()
    is_refused = True  # if a grant fails, the command is never sent
    try:
        async with open_grants(installation) as grants:
            for need in needs:
                await grants.add(replace(need, is_temporary=is_dry_run), Holder.COMMAND, process)

        is_refused = False
        yield
    except UserError as error:
        is_refused = is_refused or not _may_continue(error)
        raise
    finally:
        async with open_grants(installation) as grants:
            await grants.end_command(process, is_refused=is_refused)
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
    # The old paths stay granted for now, because the array may refuse the new file.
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


def format_udev_rules(grants: Iterable[PathGrant]) -> str:
    """Return the rules for the devices of ``grants``, or "". A rule that matches too many devices grants nothing."""
    names = {re.sub(r"[^A-Za-z0-9/:.+_-]", "*", each.path.removeprefix("/dev/")) for each in grants if each.is_device}
    rules = [
        f'ACTION!="remove", SUBSYSTEM=="block", {key}=="{name}", {_UDEV_RUN}\n'
        for name in sorted(names)
        for key in ("KERNEL", "SYMLINK")
        if key == "SYMLINK" or "/" not in name
    ]
    return "".join([_UDEV_HEADER, *rules]) if rules else ""


def format_mount_order(grants: Iterable[PathGrant]) -> str:
    """Return a drop-in that orders the service after the mounts of the stores in ``grants``, or "".

    It names every directory above a store, because systemd ignores a unit that does not exist. RequiresMountsFor= would
    stop all volumes if one mount fails, and WantsMountsFor= needs systemd 256.
    """
    directories: set[Path] = set()
    for grant in grants:
        if grant.holder not in (Holder.SITE, Holder.CONFIG) or grant.is_device:
            continue
        if grant.use is PathUse.DIRECTORY:
            directories.add(Path(grant.path))
        if grant.use is PathUse.DIRECTORY or grant.use in VOLUME_USES:
            # The changes have the paths without symbolic links.
            directories.update(parent for path in (grant.path, *grant.changes) for parent in Path(path).parents)

    lines = [f"After={_name_mount_unit(each)}\n" for each in sorted(directories) if each.name]
    return "".join([_DROP_IN_HEADER, *lines]) if lines else ""


def _name_mount_unit(directory: Path) -> str:
    """Return the result of ``systemd-escape --path --suffix=mount``."""
    relative = os.fsencode(directory).strip(b"/")
    escaped = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda match: b"\\x%02x" % match[0][0], relative)
    return f"{escaped.decode().replace('/', '-')}.mount"


def _install_drop_in(path: Path, text: str) -> None:
    """Write a drop-in if it has changed, or delete it if ``text`` is empty. Blocks; raises OSError."""
    if _update_file(path, text) and path.is_relative_to("/etc/systemd"):
        _request_reload("/bin/systemctl", "daemon-reload")


def _request_reload(*command: str) -> None:
    """Run a command that makes a daemon read its files. A failure is ignored, because the next boot reads them."""
    with suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(command, capture_output=True, timeout=ACCESS_TIMEOUT_SECONDS)  # noqa: S603 - only constants


def _update_file(path: Path, text: str) -> bool:
    """Write a public file, or delete it if ``text`` is empty. Return False if it already was so. Raises OSError."""
    if text == (path.read_text(encoding="utf-8") if path.exists() else ""):
        return False
    _replace_file(path, text, 0o644)
    return True


def _combine(grants: Iterable[PathGrant]) -> dict[str, AccessChange]:
    combined: dict[str, AccessChange] = {}
    for grant in grants:
        for path, change in grant.changes.items():
            combined[path] = combined.get(path, AccessChange()) | change
    return combined


async def _access(path: str, work: Callable[[], None]) -> None:
    await access_store(Path(path), work, ACCESS_TIMEOUT_SECONDS)


def _explain(need: Need, error: OSError) -> UserError:
    if need.use in VOLUME_USES:
        is_read_only = need.use is PathUse.PROTECTED_VOLUME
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

    with write_atomically(path, mode=mode) as file:
        file.write(text.encode())
