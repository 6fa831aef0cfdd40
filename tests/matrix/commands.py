"""The invocations of each command of pairvol that changes something, with the effects that hosts must see."""

import copy
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, replace
from enum import Enum, auto
from functools import partial

from storage_model.protocol.pair_status import StatusFlag
from target.cli.table import load_commands
from target.testing.harness.processes import free_port
from tests.matrix.advice import run_confirmed
from tests.matrix.installation import ACTIVE_ACTIVE, MANAGED, PAIRED, Kind, MatrixSetup, Snapshot
from tests.matrix.vault import expect_point, fetch_token
from tests.support.backups import RARELY
from tests.support.hosts import FOREIGN, REGIONS, VOLUME_BYTES, encode_region
from tests.support.managed_sites import ManagedSite

READ_ONLY_COMMANDS = {
    *("health", "status", "events", "pair wait", "volume list", "host list", "snapshot list", "site list", "job list"),
    *("config show", "cci pairdisplay", "cci pairvolchk", "cci paircurchk", "cci pairevtwait"),
    "backup list",
}
"""The commands that log in to an array, but need no invocation."""

Effect = Callable[[MatrixSetup, ManagedSite], Awaitable[bool]]
"""A function that returns True if a site shows the effect of a command."""


class Scope(Enum):
    """The sites that must show the effect of a command."""

    BOTH = auto()
    """Both sites if ``db`` is paired, also after the recovery."""
    HERE = auto()
    """The site of the command, also after the recovery."""
    UNTIL_RECOVERY = auto()
    """The site of the command. The advice of health may undo the effect."""


@dataclass(frozen=True)
class Invocation:
    """One use of a command. ``line`` may have the fields that ``_fill_in`` in ``cell.py`` replaces."""

    name: str
    line: str
    effect: Effect | None = None
    scope: Scope = Scope.BOTH
    _: KW_ONLY
    prepare: Callable[[MatrixSetup], Awaitable[None]] | None = None
    """Runs before the state is entered."""
    expect: Callable[[MatrixSetup, bool], Awaitable[None]] | None = None
    """Updates the oracle after the command. The flag is False if the command has failed, and so may have no effect."""
    kinds: frozenset[Kind] = frozenset(Kind)
    sites: tuple[str, ...] = ("berlin", "paris")
    excluded_states: tuple[str, ...] = ()
    """The states that cannot follow ``prepare``."""
    needed_in: tuple[str, ...] = ("healthy",)
    """The states in which the command must succeed, because an operator has no other way."""
    follow_up: str = ""
    """A command line that is run after the repair, because the installation is not healthy without it."""
    takes_disk: bool = False
    """True if the purpose of the command is to take ``db`` from its host."""
    suspends_failover: bool = False
    """True if the plan announces that automatic failover stops. If a site then fails, all hosts may have to wait."""
    is_at_vault: bool = False
    """True if the command runs at oslo. The site of the cell then only selects the peer."""
    backs_up_db: bool = True
    """False if the vault, in a cell that has one, starts with a backup of the bystander instead."""
    restored_as: str = ""
    """The new volume that gets the data of the first recovery point."""

    @property
    def command(self) -> str:
        """The name of the row in pairvol's table."""
        return next(each.name for each in load_commands() if f"{self.line} ".startswith(f"{each.name} "))


# Preparations


async def _start_drill(installation: MatrixSetup) -> None:
    await installation.oslo.manage("backup promote", name="db", new_name="drill")


async def _take_snapshots(installation: MatrixSetup) -> None:
    """Take two snapshots, so that a restore of either and the deletion of ``new`` need space."""
    db = installation.db
    await installation.take_snapshot(db, "old", installation.here)
    await installation.must_write(db, range(8))
    await installation.take_snapshot(db, "new", installation.here)
    await installation.must_write(db, range(REGIONS // 4, REGIONS), is_unmap=True)


async def _export(installation: MatrixSetup) -> None:
    await _take_snapshots(installation)
    await installation.must(installation.here, f"snapshot export db old --host {installation.backup_host.iqn}")


async def _split(installation: MatrixSetup) -> None:
    await installation.must(installation.sites.berlin, "pair split db")


async def _delete_pair(installation: MatrixSetup) -> None:
    await installation.db.host.log_out()
    assert not (await run_confirmed(installation, installation.sites.berlin, "cci pairsplit -S db")).status
    installation.confirmed = ""


async def _write_image(installation: MatrixSetup) -> None:
    empty_mbr = bytes(510) + b"\x55\xaa"
    data = encode_region("imported") * 16
    (installation.directory / "image.raw").write_bytes(empty_mbr + data[len(empty_mbr) :])


async def _schedule_snapshots(installation: MatrixSetup) -> None:
    await installation.must(installation.sites.berlin, _SCHEDULE)


async def _serve_web_ui(installation: MatrixSetup) -> None:
    """Serve it beyond loopback, so that it has a password."""
    await installation.must(installation.here, f"site set --http 0.0.0.0:{free_port()}")


# Changes of the oracle


async def _expect_snapshot(installation: MatrixSetup, has_succeeded: bool) -> None:
    contents = await installation.expect_snapshot(installation.db, installation.here)
    installation.snapshots.append(
        Snapshot(installation.db, "fresh", installation.here.site, contents, not has_succeeded)
    )


def _expect_deletion(name: str) -> Callable[[MatrixSetup, bool], Awaitable[None]]:
    async def expect(installation: MatrixSetup, has_succeeded: bool) -> None:
        installation.get_snapshot(name).may_be_lost = True

    return expect


def _expect_restore(name: str = "") -> Callable[[MatrixSetup, bool], Awaitable[None]]:
    """Expect the data of the snapshot ``name``, or else of the first recovery point."""

    async def expect(installation: MatrixSetup, has_succeeded: bool) -> None:
        source = installation.get_snapshot(name) if name else installation.points[0]
        contents = installation.db.contents
        restored = copy.deepcopy(source.contents.images)
        contents.images = restored if has_succeeded else restored + contents.images
        if has_succeeded:
            installation.good_site = installation.here.site

    return expect


async def _expect_other_store(installation: MatrixSetup, has_succeeded: bool) -> None:
    installation.is_store_accepted = has_succeeded
    if has_succeeded and installation.kind not in PAIRED:
        installation.db.contents.images.append([{FOREIGN} for _ in range(REGIONS)])


async def _expect_point(installation: MatrixSetup, has_succeeded: bool) -> None:
    if has_succeeded:
        await expect_point(installation, installation.db)


async def _expect_no_point(installation: MatrixSetup, is_done: bool) -> None:
    installation.points[0] = replace(installation.points[0], may_be_lost=True)


async def _expect_token(installation: MatrixSetup, has_succeeded: bool) -> None:
    if has_succeeded:
        await fetch_token(installation)


# Effects


def _has_volume(name: str) -> Effect:
    async def has_volume(installation: MatrixSetup, site: ManagedSite) -> bool:
        return bool(await installation.find_volume(site, name))

    return has_volume


def _has_setting(key: str, value: str) -> Effect:
    async def has_setting(installation: MatrixSetup, site: ManagedSite) -> bool:
        return bool((await installation.find_volume(site, "db")).get(key, value) == value)

    return has_setting


def _has_snapshot(name: str) -> Effect:
    async def has_snapshot(installation: MatrixSetup, site: ManagedSite) -> bool:
        row = (await installation.list_snapshots(site)).get(("db", name, site.site))
        return row is not None and row["state"] != "deleting"

    return has_snapshot


def _is_exported(name: str) -> Effect:
    async def is_exported(installation: MatrixSetup, site: ManagedSite) -> bool:
        row = (await installation.list_snapshots(site)).get(("db", name, site.site), {})
        return bool(row.get("exported_to") and await installation.backup_host.list_luns(site))

    return is_exported


def _has_pair(*states: str) -> Effect:
    async def has_pair(installation: MatrixSetup, site: ManagedSite) -> bool:
        pairs = await installation.query(site, "cci pairdisplay")
        return any(each["volume"] == "db" and {each["state"], each["role"]} & set(states) for each in pairs)

    return has_pair


async def _is_resynced(installation: MatrixSetup, site: ManagedSite) -> bool:
    """Return True if the pair mirrors, or is a quorum disk that has armed itself again with equal replicas."""
    if await _has_pair("COPY", "PAIR")(installation, site):
        return True
    status = await site.status(0)
    return status.is_armed and not status.flags & (StatusFlag.STALE | StatusFlag.PEER_STALE)


def _has_schedule(listing: str) -> Effect:
    async def has_schedule(installation: MatrixSetup, site: ManagedSite) -> bool:
        return any(each["name"] == "db" for each in (await installation.query(site, listing))["schedules"])

    return has_schedule


async def _has_new_retention(installation: MatrixSetup, site: ManagedSite) -> bool:
    return bool((await installation.query(site, "backup vault"))["keep"] == "all:2d")


async def _has_web_ui(installation: MatrixSetup, site: ManagedSite) -> bool:
    return "listen" in (await installation.query(site, "config show")).get("http", {})


async def _has_new_store(installation: MatrixSetup, site: ManagedSite) -> bool:
    own, *_ = (await installation.query(site, "site list"))["sites"]
    return bool(own["store"] == str(installation.directory))


def _not(effect: Effect) -> Effect:
    async def is_absent(installation: MatrixSetup, site: ManagedSite) -> bool:
        return not await effect(installation, site)

    return is_absent


async def _has_grown(installation: MatrixSetup, site: ManagedSite) -> bool:
    path = await installation.db.host.find_path(site, installation.db.lun)
    return path is not None and path.size_bytes != VOLUME_BYTES  # 0 while the site does not serve it


async def _is_mapped(installation: MatrixSetup, site: ManagedSite) -> bool:
    return installation.db.lun in await installation.db.host.list_luns(site)


async def _is_mapped_to_new_host(installation: MatrixSetup, site: ManagedSite) -> bool:
    is_mapped = installation.db.lun in await installation.new_host.list_luns(site)
    await installation.new_host.log_out()
    return is_mapped


async def _serves_as_p_vol(installation: MatrixSetup, site: ManagedSite) -> bool:
    if site.site != installation.hung_disk_site:  # a host's probe would hang there, whatever the role is
        path = await installation.db.host.find_path(site, installation.db.lun)
        if path is None or not path.is_active:
            return False
    return await _has_pair("P-VOL")(installation, site)


async def _has_primary_at_paris(installation: MatrixSetup, site: ManagedSite) -> bool:
    return await _has_pair("S-VOL")(installation, site)


def _resync(name: str, line: str, effect: Effect, *sites: str) -> Invocation:
    """Return an invocation that starts from a split pair."""
    return Invocation(
        name,
        line,
        effect,
        Scope.UNTIL_RECOVERY,
        prepare=_split,
        kinds=PAIRED,
        sites=sites,
        excluded_states=("joining",),
    )


_backup = partial(Invocation, kinds=MANAGED, needed_in=("healthy", "vault-slow", "vault-restored"))
_at_vault = partial(
    _backup, scope=Scope.HERE, kinds=frozenset({Kind.ACTIVE_ACTIVE}), sites=("berlin",), is_at_vault=True
)
_SCHEDULE = f"snapshot schedule db --every {RARELY} --keep 2"
_READABLE_VAULT = ("healthy", "vault-slow", "vault-restored", "vault-full")
_NODE = "iqn.2026-11.org.example:node"
_MIRRORING = ("suspended", "resyncing", "joining")
_TRANSFERRING = ("vault-full", "vault-slow", "vault-hung", "vault-restored")
_PASSIVE = frozenset({Kind.REPLICATED})
_ONE_KIND = frozenset({Kind.ACTIVE_ACTIVE})
"""For commands whose behaviour does not depend on the kind of a volume."""

INVOCATIONS = [
    Invocation("volume-add", "volume add new 1M {kind}", _has_volume("new"), kinds=MANAGED),
    Invocation(
        "volume-import",
        "volume add new --file {directory}/image.raw {kind}",
        _has_volume("new"),
        prepare=_write_image,
        kinds=MANAGED,
    ),
    Invocation(
        "volume-pair",
        f"volume add db {VOLUME_BYTES} --active-active",
        _has_pair("P-VOL", "S-VOL"),
        kinds=frozenset({Kind.LOCAL}),
    ),
    Invocation("volume-unpair", "volume set db --local", _has_setting("mode", "local"), kinds=PAIRED),
    Invocation(
        "volume-to-active-active",
        "volume set db --active-active",
        _has_setting("mode", "active/active"),
        kinds=frozenset({Kind.REPLICATED, Kind.LOCAL}),
    ),
    Invocation("volume-regroup", "volume set db --group other", _has_setting("group", "other"), kinds=_ONE_KIND),
    Invocation("volume-new-group", "volume set db --group new", _has_setting("group", "new"), kinds=PAIRED),
    Invocation(
        "volume-fence",
        "volume set db --fence status",
        _has_setting("fence", "status"),
        kinds=frozenset({Kind.REPLICATED, Kind.QUORUM}),
    ),
    Invocation("volume-reads", "volume set db --reads lease", _has_setting("reads", "lease"), kinds=_ONE_KIND),
    Invocation(
        "volume-accept",
        "volume accept db",
        expect=_expect_other_store,
        sites=("berlin",),
        needed_in=("side-files-missing",),
    ),
    Invocation("volume-grow", "volume grow db 6M", _has_grown, kinds=MANAGED),
    Invocation("volume-remove", "volume remove db", _not(_has_volume("db")), kinds=MANAGED, takes_disk=True),
    Invocation(
        "volume-erase",
        "volume remove db --erase",
        _not(_has_volume("db")),
        kinds=MANAGED,
        takes_disk=True,
        needed_in=("healthy", "store-full", "state-directory-full", "host-dead"),
    ),
    Invocation("volume-move", "volume move db --site berlin", kinds=PAIRED),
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
        needed_in=("healthy", "store-full"),
    ),
    Invocation(
        "snapshot-delete-newest",
        "snapshot delete db new",
        _not(_has_snapshot("new")),
        Scope.HERE,
        prepare=_take_snapshots,
        expect=_expect_deletion("new"),
    ),
    *(
        Invocation(
            f"snapshot-restore-{age}",
            f"snapshot restore db {name}",
            prepare=_take_snapshots,
            expect=_expect_restore(name),
        )
        for age, name in (("oldest", "old"), ("newest", "new"))
    ),
    Invocation(
        "snapshot-export",
        "snapshot export db old --host iqn.2026-11.org.example:backup",
        _is_exported("old"),
        Scope.UNTIL_RECOVERY,
        prepare=_take_snapshots,
    ),
    Invocation("snapshot-unexport", "snapshot unexport db old", _not(_is_exported("old")), Scope.HERE, prepare=_export),
    Invocation("snapshot-schedule", _SCHEDULE, _has_schedule("snapshot schedule"), needed_in=("healthy", "peer-down")),
    Invocation(
        "snapshot-unschedule",
        "snapshot schedule db --off",
        _not(_has_schedule("snapshot schedule")),
        prepare=_schedule_snapshots,
    ),
    _backup("backup-add", f"backup add db {{token}} --every {RARELY}", _has_schedule("backup list"), backs_up_db=False),
    _backup("backup-run", "backup run db", expect=_expect_point),
    _backup(
        "backup-remove",
        "backup remove db",
        _not(_has_schedule("backup list")),
        needed_in=(*_READABLE_VAULT, "vault-down", "vault-hung", "peer-down"),
    ),
    *(
        _backup(
            "backup-restore",
            "backup restore db {point}",
            expect=_expect_restore(),
            kinds=kinds,
            sites=(site,),
            needed_in=_READABLE_VAULT,
        )
        for kinds, site in ((MANAGED, "berlin"), (MANAGED - {Kind.QUORUM}, "paris"))
    ),
    _backup(
        "backup-restore-as",
        "backup restore db {point} --as copy",
        _has_volume("copy"),
        Scope.HERE,
        restored_as="copy",
        needed_in=(*_READABLE_VAULT, "peer-down", "store-hung", "store-missing", "host-dead"),
    ),
    _at_vault("backup-promote", "backup promote db {point}", _has_volume("db"), restored_as="db"),
    _backup("backup-verify", "backup verify db", needed_in=_READABLE_VAULT),
    _at_vault(
        "backup-delete", "backup delete db {point}", expect=_expect_no_point, needed_in=("healthy", "vault-full")
    ),
    _at_vault("backup-hold", "backup hold db {point}"),
    _at_vault("backup-release", "backup release db {point}"),
    _at_vault("backup-expect", f"backup expect db --every {RARELY}"),
    _at_vault("volume-flatten", "volume flatten drill", prepare=_start_drill, restored_as="drill"),
    _at_vault("backup-keep", "backup vault --keep all:2d", _has_new_retention, needed_in=_READABLE_VAULT),
    _at_vault("backup-rotate", "backup vault --rotate", expect=_expect_token, follow_up="backup add db {token}"),
    Invocation(
        "host-add",
        "host add iqn.2026-11.org.example:new --volume db --near berlin --no-chap",
        _is_mapped_to_new_host,
        needed_in=("healthy", "peer-down"),
    ),
    Invocation("host-set", f"host set {_NODE} --near paris", kinds=_ONE_KIND, needed_in=("healthy", "peer-down")),
    Invocation(
        "host-remove", f"host remove {_NODE}", _not(_is_mapped), takes_disk=True, needed_in=("healthy", "peer-down")
    ),
    Invocation("host-reattach", f"host reattach {_NODE}", kinds=_ONE_KIND, needed_in=("healthy", "peer-down")),
    Invocation("host-unmap", f"host remove {_NODE} --volume db", _not(_is_mapped), takes_disk=True),
    Invocation("site-replace", "site replace {peer}", needed_in=()),
    Invocation("site-remove", "site remove {peer}", kinds=_ONE_KIND, needed_in=()),
    Invocation("token-add", "token add ops", kinds=_ONE_KIND),
    Invocation("token-remove", "token remove unknown", kinds=_ONE_KIND),
    Invocation("web-rekey", "site rekey web", kinds=_ONE_KIND, prepare=_serve_web_ui),
    Invocation("credential-revoke", "site revoke unknown", kinds=_ONE_KIND, needed_in=()),
    Invocation("job-cancel", "job cancel {job}", kinds=_ONE_KIND, needed_in=()),
    Invocation("link-trust", f"site set --trust {'0' * 64}", kinds=_ONE_KIND, needed_in=()),
    Invocation("link-rekey", "site rekey link", kinds=_ONE_KIND),
    Invocation("link-move", "site set {moved} --link-address 127.0.0.2", kinds=_ONE_KIND),
    Invocation("link-reconnect", "site reconnect", kinds=PAIRED),
    Invocation("portal-set", "site set --portal 127.0.0.1 127.0.0.2", kinds=_ONE_KIND),
    Invocation("web-set", "site set --http 127.0.0.1:{port}", _has_web_ui, Scope.HERE, kinds=_ONE_KIND),
    Invocation("store-set", "site set --store {directory}", _has_new_store, Scope.HERE, kinds=_ONE_KIND),
    Invocation("witness-set", "witness set {witness}", kinds=ACTIVE_ACTIVE, suspends_failover=True),
    Invocation(
        "witness-remove", "witness remove", kinds=_ONE_KIND, follow_up="witness set {witness}", suspends_failover=True
    ),
    Invocation("reload", "config reload"),
    Invocation("split", "pair split db", _has_pair("PSUS"), Scope.UNTIL_RECOVERY, kinds=PAIRED),
    Invocation("split-writable", "pair split db --writable", _has_pair("PSUS"), Scope.UNTIL_RECOVERY, kinds=_PASSIVE),
    _resync("resync", "pair resync db", _is_resynced, "berlin", "paris"),
    _resync("resync-from", "pair resync db --from berlin", _is_resynced, "berlin", "paris"),
    Invocation(
        "swap-to",
        "pair swap db --to paris",
        _has_primary_at_paris,
        Scope.UNTIL_RECOVERY,
        kinds=PAIRED,
        sites=("berlin",),
    ),
    Invocation("swap", "pair swap db", _serves_as_p_vol, Scope.UNTIL_RECOVERY, kinds=PAIRED),
    Invocation("takeover", "pair takeover db", _serves_as_p_vol, Scope.UNTIL_RECOVERY, kinds=PAIRED),
    Invocation("throttle", "pair throttle db 10MiB", kinds=_ONE_KIND),
    Invocation("verify", "volume verify db", kinds=PAIRED),
    Invocation("activate", "volume activate db", kinds=_ONE_KIND, needed_in=()),
    Invocation("fault", "fault db none", kinds=_ONE_KIND, needed_in=()),
    Invocation(
        "cci-create",
        "cci paircreate db",
        _has_pair("COPY", "PAIR"),
        Scope.UNTIL_RECOVERY,
        prepare=_delete_pair,
        kinds=PAIRED,
        sites=("berlin",),
        excluded_states=(*_MIRRORING, "host-at-unreachable-peer", "host-dead", *_TRANSFERRING),
    ),
    Invocation("cci-split", "cci pairsplit db", _has_pair("PSUS"), Scope.UNTIL_RECOVERY, kinds=_PASSIVE),
    _resync("cci-swap", "cci pairresync db --swap", _serves_as_p_vol, "paris"),
    Invocation("cci-delete", "cci pairsplit -S db", _has_pair("SMPL"), Scope.UNTIL_RECOVERY, kinds=PAIRED),
    Invocation("cci-takeover", "cci horctakeover db", _serves_as_p_vol, Scope.UNTIL_RECOVERY, kinds=_PASSIVE),
]
