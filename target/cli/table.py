"""The commands of ``pairvol``, in the order of ``--help``. A new one is a row in the module of its first word. [IO]"""

from importlib import import_module

from target.command_framework.command import Command

TASKS = {
    "get started": ("demo", "init", "join", "serve"),
    "provide storage": ("volume", "group", "host", "shim"),
    "protect data and fail over": ("snapshot", "backup", "pair", "cci"),
    "monitor": ("status", "health", "events", "job"),
    "administer the sites": ("site", "witness", "token", "config", "path"),
    "test other software": ("run", "crash", "fault", "capture", "guest"),
}
"""The first words of all commands, by their heading in ``--help``."""
WORDS = tuple(word for words in TASKS.values() for word in words)

CLIENT_WORDS = ("volume", "group", "host", "snapshot", "pair", "cci", "status", "health", "events", "job", "token")
"""The first words of commands that only ask an array, and may therefore import lazily.

A process that serves hosts must not, because an import reads a disk, and that disk may have stalled.
"""

_MODULES = {
    "init": "target.cli.commands.setup",
    "join": "target.cli.commands.setup",
    "cci": "target.cli.commands.cci.table",
    "backup": "target.backup.cli",
    "health": "target.health.cli.status",
    "status": "target.health.cli.status",
    "fault": "target.emulator.cli.fault",
    "capture": "target.emulator.cli.capture",
}
"""The module whose ``COMMANDS`` has a word's rows, unless it is ``target.cli.commands.WORD``."""

NOUNS = {
    "volume": "add, change and remove volumes",
    "group": "rename a group of volumes",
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
    "guest": "download the Linux system that the Linux hosts of tests boot",
    "cci": "control pairs with the commands, tables and exit statuses of Hitachi's CCI",
}
"""The help text of the first word of each two-word command."""

_SINGLE_WORDS = {
    "demo": "show a quorum disk race and the loss of a site on this machine",
    "init": "set up the first site or a vault, and print its token",
    "join": "set up the second site, or a replacement for a lost site",
    "serve": "run an array: serve volumes over iSCSI, and replicate them to the other site",
    "shim": "run the proxy on a host that arbitrates RESERVE of a quorum disk",
    "status": "show the sites, the witness, the volumes and their health",
    "health": "report the problems of both sites, and the commands that repair them",
    "events": "show the event history of both sites: state changes, faults and commands",
    "run": "run a command against a temporary array with fault injection",
    "crash": "find the power cuts after which a program's files are wrong",
    "fault": "inject or list faults (the array must run with --allow-faults)",
    "capture": "print the device profile of a disk, to emulate it",
}
"""The help text in the row of each one-word command. Importing the rows would make ``--help`` four times slower."""

CCI_NAMES = tuple("paircreate pairsplit pairresync pairdisplay pairvolchk paircurchk pairevtwait horctakeover".split())
"""The commands of ``pairvol cci``, each of which also works as the name of a symbolic link to ``pairvol``."""


def load_commands(*words: str) -> list[Command]:
    """Import and return the commands that start with one of ``words``, or else all commands."""
    return [
        command
        for word in words or WORDS
        for command in import_module(_MODULES.get(word, f"target.cli.commands.{word}")).COMMANDS
        if command.name.split()[0] == word
    ]


def summarize_word(word: str) -> str:
    """Return the help text of the first word of a command."""
    return NOUNS.get(word) or _SINGLE_WORDS[word]
