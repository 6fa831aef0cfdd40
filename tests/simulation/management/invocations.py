"""The installation, and the uses of each changing command that are interrupted in it."""

from dataclasses import KW_ONLY, dataclass

from target.cli.table import load_commands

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
    """One command line, which runs at ``site``. The lines of ``prepare`` run at berlin before it, undisturbed."""

    name: str
    line: str
    _: KW_ONLY
    site: str = "berlin"
    prepare: tuple[str, ...] = ()
    success: int = 0
    """The exit status that reports success."""

    @property
    def command(self) -> str:
        """The name of the row in the command table."""
        return next(each.name for each in load_commands() if f"{self.line} ".startswith(f"{each.name} "))


_ADD_NEW = "volume add new 1M --active-active"
_SNAPSHOT = "snapshot create log first"
_EXPORT = f"snapshot export log first --host {_OTHER}"
_ADD_OTHER = f"host add {_OTHER} --volume db"
_SCHEDULE = "snapshot schedule log --every 1h --keep 2"

INVOCATIONS = (
    Invocation("add", _ADD_NEW),
    Invocation("add-local", "volume add new 1M --local"),
    Invocation("add-to-group", "volume add new 1M --active-active --group db", site="paris"),
    Invocation("add-quorum", "volume add new 1M --quorum"),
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
    Invocation("set-reads", "volume set db --reads lease"),
    Invocation("set-fence", "volume set log --fence data", prepare=("pair swap log --to paris",)),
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
    Invocation("restore-local", "snapshot restore solo first --force", prepare=("snapshot create solo first",)),
    Invocation(
        "restore-secondary", "snapshot restore log first --force", site="paris", prepare=(f"{_SNAPSHOT} --site paris",)
    ),
    Invocation("split", "pair split log"),
    Invocation("resync", "pair resync log", prepare=("pair split log",)),
    Invocation("swap", "pair swap log", site="paris"),
    Invocation("swap-to", "pair swap log --to paris"),
    Invocation("swap-active-active", "pair swap db --to paris"),
    Invocation("portal", "site set --portal 127.0.0.1 127.0.0.3"),
    Invocation("token-add", "token add ops"),
    Invocation("token-remove", "token remove ops", prepare=("token add ops",)),
    Invocation("rekey-link", "site rekey link"),
    Invocation("witness-remove", "witness remove --force"),
    Invocation("cci-split", "cci pairsplit log"),
    Invocation("cci-resync", "cci pairresync log", prepare=("pair split log",)),
    Invocation("cci-create", "cci paircreate log --overwrite", prepare=("cci pairsplit -S log --force",)),
    Invocation("cci-takeover", "cci horctakeover log", site="paris", success=1),
)

_NEEDS_TLS = "it needs asyncio's TLS or HTTP, which the simulated network lacks"
_NEEDS_FAULT = "it runs only after a failure, which the command matrix provides"
_NOT_STORED = "it stores nothing"
NOT_INTERRUPTED = {
    **dict.fromkeys((f"backup {verb}" for verb in ("add", "run", "restore", "promote", "remove", "vault")), _NEEDS_TLS),
    "witness set": _NEEDS_TLS,
    **dict.fromkeys(("pair takeover", "volume accept", "site replace", "site remove", "site revoke"), _NEEDS_FAULT),
    **dict.fromkeys(("pair throttle", "site reconnect", "config reload", "fault", "job cancel"), _NOT_STORED),
    "volume verify": "it changes no configuration",
    "volume activate": "it needs Ceph",
}
"""The changing commands that have no invocation, each with the reason."""
