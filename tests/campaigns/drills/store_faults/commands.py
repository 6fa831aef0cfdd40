"""The changing commands that reach the store of a volume, with the effects that hosts must see."""

import copy
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto

from tests.campaigns.drills.store_faults.installation import SitesWithBystander, Snapshot
from tests.support.hosts import REGIONS, VOLUME_BYTES
from tests.support.managed_sites import ManagedSite

type Effect = Callable[[SitesWithBystander, ManagedSite], Awaitable[bool]]
"""A function that returns True if a site shows the effect of a command."""


class Scope(Enum):
    """The sites that must show the effect of a command."""

    BOTH = auto()
    """Both sites, also after the recovery."""
    HERE = auto()
    """The site of the command, also after the recovery."""
    UNTIL_RECOVERY = auto()
    """The site of the command. The advice of health may undo the effect."""


@dataclass(frozen=True)
class Invocation:
    """One use of a command."""

    name: str
    line: str
    effect: Effect | None = None
    scope: Scope = Scope.BOTH
    _: KW_ONLY
    prepare: Callable[[SitesWithBystander], Awaitable[None]] | None = None
    """Runs before the fault begins."""
    expect: Callable[[SitesWithBystander, bool], Awaitable[None]] | None = None
    """Updates the oracle after the command. The flag is False if the command has failed, and so may have no effect."""
    needed_in: tuple[str, ...] = ()
    """The faults despite which the command must succeed, because an operator has no other way."""
    takes_disk: bool = False
    """True if the purpose of the command is to take ``db`` from its host."""


# Preparations


async def _take_snapshots(installation: SitesWithBystander) -> None:
    """Take two snapshots, so that a restore of either and the deletion of ``new`` need space."""
    db = installation.db
    await installation.take_snapshot(db, "old", installation.here)
    await installation.must_write(db, range(8))
    await installation.take_snapshot(db, "new", installation.here)
    await installation.must_write(db, range(REGIONS // 4, REGIONS), is_unmap=True)


async def _export(installation: SitesWithBystander) -> None:
    await _take_snapshots(installation)
    await installation.must(installation.here, f"snapshot export db old --host {installation.backup_host.iqn}")


async def _split(installation: SitesWithBystander) -> None:
    await installation.must(installation.sites.berlin, "pair split db")


# Changes of the oracle


async def _expect_snapshot(installation: SitesWithBystander, has_succeeded: bool) -> None:
    contents = await installation.expect_snapshot(installation.db, installation.here)
    installation.snapshots.append(
        Snapshot(installation.db, "fresh", installation.here.site, contents, not has_succeeded)
    )


def _expect_deletion(name: str) -> Callable[[SitesWithBystander, bool], Awaitable[None]]:
    async def expect(installation: SitesWithBystander, has_succeeded: bool) -> None:
        installation.get_snapshot(name).may_be_lost = True

    return expect


def _expect_restore(name: str) -> Callable[[SitesWithBystander, bool], Awaitable[None]]:
    async def expect(installation: SitesWithBystander, has_succeeded: bool) -> None:
        source = installation.get_snapshot(name)
        contents = installation.db.contents
        restored = copy.deepcopy(source.contents.images)
        contents.images = restored if has_succeeded else restored + contents.images
        if has_succeeded:
            installation.good_site = installation.here.site

    return expect


# Effects


def _has_volume(name: str) -> Effect:
    async def has_volume(installation: SitesWithBystander, site: ManagedSite) -> bool:
        return bool(await installation.find_volume(site, name))

    return has_volume


def _has_setting(key: str, value: str) -> Effect:
    async def has_setting(installation: SitesWithBystander, site: ManagedSite) -> bool:
        return bool((await installation.find_volume(site, "db")).get(key, value) == value)

    return has_setting


def _has_snapshot(name: str) -> Effect:
    async def has_snapshot(installation: SitesWithBystander, site: ManagedSite) -> bool:
        row = (await installation.list_snapshots(site)).get(("db", name, site.site))
        return row is not None and row["state"] != "deleting"

    return has_snapshot


def _is_exported(name: str) -> Effect:
    async def is_exported(installation: SitesWithBystander, site: ManagedSite) -> bool:
        row = (await installation.list_snapshots(site)).get(("db", name, site.site), {})
        return bool(row.get("exported_to") and await installation.backup_host.list_luns(site))

    return is_exported


def _has_pair(*states: str) -> Effect:
    async def has_pair(installation: SitesWithBystander, site: ManagedSite) -> bool:
        pairs = await installation.query(site, "cci pairdisplay")
        return any(each["volume"] == "db" and {each["state"], each["role"]} & set(states) for each in pairs)

    return has_pair


def _not(effect: Effect) -> Effect:
    async def is_absent(installation: SitesWithBystander, site: ManagedSite) -> bool:
        return not await effect(installation, site)

    return is_absent


async def _has_grown(installation: SitesWithBystander, site: ManagedSite) -> bool:
    path = await installation.db.host.find_path(site, installation.db.lun)
    return path is not None and path.size_bytes != VOLUME_BYTES  # 0 while the site does not serve it


async def _is_mapped(installation: SitesWithBystander, site: ManagedSite) -> bool:
    return installation.db.lun in await installation.db.host.list_luns(site)


async def _is_mapped_to_new_host(installation: SitesWithBystander, site: ManagedSite) -> bool:
    is_mapped = installation.db.lun in await installation.new_host.list_luns(site)
    await installation.new_host.log_out()
    return is_mapped


INVOCATIONS = [
    Invocation("volume-add", "volume add new 1M --active-active", _has_volume("new")),
    Invocation("volume-unpair", "volume set db --local", _has_setting("mode", "local")),
    Invocation("volume-regroup", "volume set db --group other", _has_setting("group", "other")),
    Invocation("volume-grow", "volume grow db 6M", _has_grown),
    Invocation("volume-move", "volume move db --site berlin"),
    Invocation("volume-verify", "volume verify db"),
    Invocation("volume-remove", "volume remove db", _not(_has_volume("db")), takes_disk=True),
    Invocation(
        "volume-erase", "volume remove db --erase", _not(_has_volume("db")), takes_disk=True, needed_in=("store-full",)
    ),
    Invocation(
        "snapshot-create",
        "snapshot create db fresh",
        _has_snapshot("fresh"),
        Scope.UNTIL_RECOVERY,
        expect=_expect_snapshot,
    ),
    Invocation(
        "snapshot-delete-oldest",
        "snapshot delete db old",
        _not(_has_snapshot("old")),
        Scope.HERE,
        prepare=_take_snapshots,
        expect=_expect_deletion("old"),
        needed_in=("store-full",),
    ),
    Invocation(
        "snapshot-delete-newest",
        "snapshot delete db new",
        _not(_has_snapshot("new")),
        Scope.HERE,
        prepare=_take_snapshots,
        expect=_expect_deletion("new"),
    ),
    Invocation(
        "snapshot-restore-oldest", "snapshot restore db old", prepare=_take_snapshots, expect=_expect_restore("old")
    ),
    Invocation(
        "snapshot-restore-newest", "snapshot restore db new", prepare=_take_snapshots, expect=_expect_restore("new")
    ),
    Invocation(
        "snapshot-export",
        "snapshot export db old --host iqn.2026-11.org.example:backup",
        _is_exported("old"),
        Scope.UNTIL_RECOVERY,
        prepare=_take_snapshots,
    ),
    Invocation("snapshot-unexport", "snapshot unexport db old", _not(_is_exported("old")), Scope.HERE, prepare=_export),
    Invocation("host-add", "host add iqn.2026-11.org.example:new --volume db --no-chap", _is_mapped_to_new_host),
    Invocation("host-unmap", "host remove iqn.2026-11.org.example:node --volume db", _not(_is_mapped), takes_disk=True),
    Invocation("config-reload", "config reload"),
    Invocation("pair-split", "pair split db", _has_pair("PSUS"), Scope.UNTIL_RECOVERY),
    Invocation("pair-resync", "pair resync db", _has_pair("COPY", "PAIR"), Scope.UNTIL_RECOVERY, prepare=_split),
    Invocation("pair-swap", "pair swap db", _has_pair("P-VOL"), Scope.UNTIL_RECOVERY),
    Invocation("pair-takeover", "pair takeover db", _has_pair("P-VOL"), Scope.UNTIL_RECOVERY),
]
