"""All commands of ``pairctl``, in the order of ``--help``. A new one is a row in the file of its noun. [IO]"""

from initiator_shim.pairctl.commands import (
    array,
    configuration,
    copies,
    events,
    faults,
    health,
    hosts,
    link,
    pairs,
    site,
    snapshots,
    states,
    takeover,
    volumes,
    watch,
    witness,
)

COMMANDS = [
    *health.COMMANDS,
    *events.COMMANDS,
    *volumes.COMMANDS,
    *snapshots.COMMANDS,
    *hosts.COMMANDS,
    *site.COMMANDS,
    *link.COMMANDS,
    *witness.COMMANDS,
    *configuration.COMMANDS,
    *pairs.COMMANDS,
    *takeover.COMMANDS,
    *states.COMMANDS,
    *copies.COMMANDS,
    *faults.COMMANDS,
    *array.COMMANDS,
    *watch.COMMANDS,
]
NOUNS = {
    "config": "show the configuration",
    "host": "add, remove and list hosts",
    "link": "change the replication link",
    "portal": "change the iSCSI addresses",
    "site": "replace a lost site",
    "snapshot": "create, list, export, restore and delete snapshots",
    "volume": "add, grow, replace, remove and list volumes",
    "witness": "change the witness",
}
"""The help text of the first word of each two-word command."""
