"""The installation, and the uses of each changing command that are interrupted in it."""

import asyncio
import json
from dataclasses import KW_ONLY, dataclass

from target.cli.table import load_commands
from tests.campaigns.simulation.management.world import START_SECONDS, VAULT, World

NODE = "iqn.2026-11.org.example:node"
_OTHER = "iqn.2026-11.org.example:other"

SETUP = (
    "volume add db 1M --active-active",
    "volume add log 1M --active-passive",
    "volume add solo 1M --local",
)
"""The commands that create the volumes, which the host NODE then gets."""


@dataclass(frozen=True, slots=True)
class Invocation:
    """One command line, which runs at ``site``. The lines of ``prepare`` run at berlin before it, undisturbed.

    If a line has ``{token}``, the vault runs, and that is its token. ``{point}`` is the oldest recovery point.
    """

    name: str
    line: str
    _: KW_ONLY
    site: str = "berlin"
    prepare: tuple[str, ...] = ()
    follow_up: tuple[str, ...] = ()
    """Lines that run at berlin after the repair, for a result that the sites would otherwise notice only later."""
    success: int = 0
    """The exit status that reports success."""

    @property
    def command(self) -> str:
        """The name of the row in the command table."""
        return next(each.name for each in load_commands() if f"{self.line} ".startswith(f"{each.name} "))

    @property
    def needs_vault(self) -> bool:
        return any("{token}" in line for line in (self.line, *self.prepare))

    async def prepare_in(self, world: World) -> str:
        """Start the vault if it is needed, and run the lines of ``prepare``. Return the complete command line."""
        token = await world.start_vault() if self.needs_vault else ""
        for line in self.prepare:
            await world.must(await _fill_in(world, line, token), VAULT if line == _DRILL else "berlin")
            await asyncio.sleep(START_SECONDS if self.needs_vault else 0)  # a new backup sends its first point
        return await _fill_in(world, self.line, token)


async def _fill_in(world: World, line: str, token: str) -> str:
    if "{point}" not in line:
        return line.format(token=token)
    newest = json.loads(await world.must("backup list --json", VAULT))["points"][0]
    oldest = json.loads(await world.must(f"backup list {newest['name']} --json", VAULT))["points"][0]
    return line.format(token=token, point=oldest["point"])


_ADD_NEW = "volume add new 1M --active-active"
_ADD_QUORUM = "volume add new 1M --quorum --group log"
_CLUSTER = _ADD_QUORUM, "volume set log --auto-failover"
_SNAPSHOT = "snapshot create log first"
_EXPORT = f"snapshot export log first --host {_OTHER}"
_ADD_OTHER = f"host add {_OTHER} --volume db"
_SCHEDULE = "snapshot schedule log --every 1h --keep 2"
_BACKUP = "backup add log {token} --every 52w"
_END = "backup remove log --force"
_DRILL = "backup promote log --as drill"
"""The only line of a preparation that runs at the vault."""
_BACKUP_DB = "backup add db {token} --every 52w"
_BACKUP_SOLO = "backup add solo {token} --every 52w"

INVOCATIONS = (
    Invocation("add", _ADD_NEW),
    Invocation("add-local", "volume add new 1M --local"),
    Invocation("add-to-group", "volume add new 1M --active-active --group db", site="paris"),
    Invocation("add-quorum", "volume add new 1M --quorum"),
    Invocation("add-to-cluster", "volume add wal 1M --active-passive --group log", site="paris", prepare=_CLUSTER),
    Invocation("grow", "volume grow db 2M"),
    Invocation("grow-local", "volume grow solo 2M"),
    Invocation("remove", "volume remove db --erase --force"),
    Invocation("remove-local", "volume remove solo --erase --force"),
    Invocation("remove-scheduled", "volume remove log --force", prepare=(_SCHEDULE,)),
    Invocation("to-local", "volume set db --local --force"),
    Invocation("replicate", "volume set solo --active-active --force"),
    Invocation("set-mode", "volume set log --active-active --force"),
    Invocation("set-group", "volume set db --group other"),
    Invocation("join-group", "volume set db --group new", prepare=(_ADD_NEW, "pair swap new --to paris")),
    Invocation("set-passive-group", "volume set log --group other", site="paris"),
    Invocation("rename-group", "group rename log shop", prepare=(*_CLUSTER, _SNAPSHOT, _SCHEDULE)),
    Invocation("rename-active-group", "group rename db shop", site="paris", prepare=(f"{_ADD_NEW} --group db",)),
    Invocation(
        "rename-local-group",
        "group rename home shop",
        prepare=("volume set solo --group home", "snapshot schedule home --every 1h --keep 2"),
    ),
    Invocation("set-tuning", "volume set db --copy-rate 1G --copy-priority high"),
    Invocation("set-reads", "volume set db --reads lease --force"),
    Invocation("set-fence", "volume set log --fence data", prepare=("pair swap log --to paris",)),
    Invocation("set-auto-failover", "volume set log --auto-failover", prepare=(_ADD_QUORUM,)),
    Invocation("set-manual-failover", "volume set log --fence data --force", prepare=_CLUSTER),
    Invocation("move-cluster", "volume move log --site berlin --force", prepare=_CLUSTER),
    Invocation("move", "volume move db --site berlin --force"),
    Invocation("move-secondary", "volume move log --site paris --force"),
    Invocation("host-add", _ADD_OTHER),
    Invocation("host-set", f"host set {_OTHER} --near paris", prepare=(_ADD_OTHER,)),
    Invocation("host-remove", f"host remove {_OTHER} --force", prepare=(_ADD_OTHER,)),
    Invocation("snapshot", _SNAPSHOT),
    Invocation("snapshot-delete", "snapshot delete log first --force", prepare=(_SNAPSHOT,)),
    Invocation("schedule", _SCHEDULE),
    Invocation("export", _EXPORT, prepare=(_SNAPSHOT, _ADD_OTHER)),
    Invocation("unexport", "snapshot unexport log first", prepare=(_SNAPSHOT, _ADD_OTHER, _EXPORT)),
    Invocation("restore", "snapshot restore log first --force", prepare=(_SNAPSHOT,)),
    Invocation("restore-cluster", "snapshot restore log first --force", prepare=(*_CLUSTER, _SNAPSHOT)),
    Invocation("restore-local", "snapshot restore solo first --force", prepare=("snapshot create solo first",)),
    Invocation(
        "restore-secondary", "snapshot restore log first --force", site="paris", prepare=(f"{_SNAPSHOT} --site paris",)
    ),
    Invocation(
        "restore-cluster-secondary",
        "snapshot restore log first --force",
        site="paris",
        prepare=(*_CLUSTER, f"{_SNAPSHOT} --site paris"),
    ),
    Invocation("backup-add", _BACKUP),
    Invocation("backup-run", "backup run log", prepare=(_BACKUP,)),
    Invocation("backup-run-secondary", "backup run log", site="paris", prepare=(_BACKUP,)),
    Invocation("backup-restore", "backup restore log latest --force", prepare=(_BACKUP,)),
    Invocation("backup-restore-active-active", "backup restore db latest --force", prepare=(_BACKUP_DB,)),
    Invocation("backup-restore-local", "backup restore solo latest --force", prepare=(_BACKUP_SOLO,)),
    Invocation("backup-restore-as", "backup restore log latest --as new", prepare=(_BACKUP,)),
    Invocation("backup-promote", "backup promote log", site=VAULT, prepare=(_BACKUP,), follow_up=("backup run log",)),
    Invocation("backup-verify", "backup verify log", prepare=(_BACKUP,)),
    Invocation(
        "backup-delete", "backup delete log --all --force", site=VAULT, prepare=(_BACKUP, "backup run log", _END)
    ),
    Invocation("flatten", "volume flatten drill", site=VAULT, prepare=(_BACKUP, _DRILL)),
    Invocation("backup-remove", "backup remove log --force", prepare=(_BACKUP,)),
    Invocation("backup-hold", "backup hold log {point}", site=VAULT, prepare=(_BACKUP, "backup run log")),
    Invocation("backup-release", "backup release log latest --force", site=VAULT, prepare=(_BACKUP, "backup run log")),
    Invocation(
        "backup-expect", "backup expect log --every 300d --force", site=VAULT, prepare=(_BACKUP, "backup run log")
    ),
    Invocation("backup-source", "backup vault --source acme --quota 1G", site=VAULT, prepare=(_BACKUP,)),
    Invocation("backup-vault", "backup vault --keep 10d --force", site=VAULT, prepare=(_BACKUP,)),
    Invocation("split", "pair split log"),
    Invocation("resync", "pair resync log", prepare=("pair split log",)),
    Invocation("swap", "pair swap log", site="paris"),
    Invocation("swap-to", "pair swap log --to paris"),
    Invocation("swap-active-active", "pair swap db --to paris"),
    Invocation("portal", "site set --portal 127.0.0.1 127.0.0.3"),
    Invocation("token-add", "token add ops"),
    Invocation("token-remove", "token remove ops", prepare=("token add ops",)),
    Invocation("rekey-link", "site rekey link"),
    Invocation("link-address", "site set --link-address 127.0.0.1:7777"),
    Invocation("link-address-peer", "site set paris --link-address 127.0.0.2:7777"),
    Invocation("link-address-vault", "site set --link-address 127.0.0.9", site=VAULT, prepare=(_BACKUP, _END)),
    Invocation("witness-remove", "witness remove --force"),
    Invocation("cci-split", "cci pairsplit log"),
    Invocation("cci-resync", "cci pairresync log", prepare=("pair split log",)),
    Invocation("cci-create", "cci paircreate log --overwrite", prepare=("cci pairsplit -S log --force",)),
    Invocation("cci-takeover", "cci horctakeover log", site="paris", success=1),
)

READ_ONLY_COMMANDS = {
    *("health", "status", "events", "pair wait", "volume list", "host list", "snapshot list", "site list", "job list"),
    *("config show", "cci pairdisplay", "cci pairvolchk", "cci paircurchk", "cci pairevtwait"),
    "backup list",
}
"""The commands that log in to an array, but need no invocation."""

_NEEDS_FAULT = "it runs only after a failure"
_NOT_STORED = "it stores nothing"
NOT_INTERRUPTED = {
    "witness set": "it needs the HTTP of a real witness",
    **dict.fromkeys(("pair takeover", "volume accept", "site replace", "site remove", "site revoke"), _NEEDS_FAULT),
    **dict.fromkeys(("pair throttle", "site reconnect", "config reload", "fault", "job cancel"), _NOT_STORED),
    "host reattach": "each site acts alone, and health advises a repetition at a site that has missed it",
    **dict.fromkeys(("volume verify", "volume unreserve"), "it changes no configuration"),
    "pair unfence": "it is one commit of a pair, and needs a host that has won through a shim",
    "volume activate": "it needs Ceph",
}
"""The changing commands that have no invocation, each with the reason."""
