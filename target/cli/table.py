"""The commands of ``pairvol``, in the order of ``--help``. A new one is a row in the module of its first word. [IO]"""

from importlib import import_module

from target.cli.command import Command

_MODULES = {
    "demo": "demo",
    "serve": "serve",
    "shim": "shim",
    "run": "run",
    "capture": "capture",
    "init": "setup",
    "join": "setup",
    "health": "status",
    "status": "status",
    "events": "events",
    "volume": "volume",
    "host": "host",
    "snapshot": "snapshot",
    "backup": "backup",
    "pair": "pair",
    "site": "site",
    "witness": "witness",
    "token": "token",
    "config": "config",
    "path": "path",
    "fault": "fault",
    "job": "job",
    "cci": "cci.table",
}
"""The module in ``target.cli.commands`` whose ``COMMANDS`` has the rows that start with each word."""
WORDS = tuple(_MODULES)

NOUNS = {
    "volume": "add, change and remove volumes",
    "host": "give hosts access to volumes",
    "snapshot": "take, schedule, export and restore snapshots",
    "backup": "send incremental backups to a vault, and restore them",
    "pair": "suspend and resume replication, swap roles, and take over",
    "site": "change, replace and remove sites, and renew their credentials",
    "witness": "run the witness, or change the one that the sites use",
    "token": "give other machines access to the API",
    "config": "show, check and reload the configuration",
    "path": "show and change the files and devices that the array's service can reach",
    "job": "list and cancel running commands and other long work",
    "cci": "control pairs with the commands, tables and exit statuses of Hitachi's CCI",
}
"""The help text of the first word of each two-word command."""

CCI_NAMES = tuple("paircreate pairsplit pairresync pairdisplay pairvolchk paircurchk pairevtwait horctakeover".split())
"""The commands of ``pairvol cci``, each of which also works as the name of a symbolic link to ``pairvol``."""

REPLACEMENTS = {
    "watch": "status --watch",
    "create": "volume add",
    "delete": "volume set NAME --local",
    "failover": "pair takeover",
    "start": "serve",
    "version": "--version",
    "pair verify": "volume verify",
    "volume replace": "volume move",
    "volume create": "volume add",
    "volume delete": "volume remove",
    "volume resize": "volume grow",
    "volume shrink": "volume add with the smaller size, and copy the data at a host, because a volume cannot shrink",
    "volume rename": "volume add with the new name, and copy the data at a host, because a volume cannot be renamed",
    "volume snapshot": "snapshot create",
    "volume map": "host add IQN --volume NAME",
    "volume unmap": "host remove IQN --volume NAME",
    "snapshot rollback": "snapshot restore",
    "snapshot revert": "snapshot restore",
    "pair failback": "pair resync, and then pairvol pair swap at the site that is to be the primary",
    "witness add": "witness set",
    "token list": "site list --credentials",
    "config profile": "token add NAME",
    "config set": "volume set, host set, site set or witness set, or edit the --config file and run config reload",
    "stop": "serve in a terminal and press Ctrl-C, or run systemctl stop pairvol",
    **{
        f"{noun} {verb}": f"{noun} list"
        for noun in ("volume", "host", "snapshot", "site", "job")
        for verb in ("show", "status", "info", "ls")
    },
    "host create": "host add",
    "host delete": "host remove",
    "snapshot add": "snapshot create",
    "snapshot remove": "snapshot delete",
    "pair create": "volume set NAME --active-active or --active-passive",
    "pair delete": "volume set NAME --local",
    "pair suspend": "pair split",
    "pair resume": "pair resync",
    "pair failover": "pair takeover",
    "pair list": "status",
    "pair status": "status",
    "site add": "site token, and then pairvol join on the new machine",
    **{name: f"cci {name}" for name in CCI_NAMES},
    **{name: f"cci pair{name}" for name in ("display", "volchk", "curchk", "evtwait")},
}
"""The command to suggest for one that a user may guess, or that other software has."""


def load_commands(*words: str) -> list[Command]:
    """Import and return the commands that start with one of ``words``, or else all commands."""
    return [
        command
        for word in words or WORDS
        for command in import_module(f"target.cli.commands.{_MODULES[word]}").COMMANDS
        if command.name.split()[0] == word
    ]
