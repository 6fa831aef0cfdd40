"""The management commands of ``pairctl``, in the order of ``--help``. [IO]"""

from initiator_shim.pairctl.commands import (
    configuration,
    events,
    hosts,
    link,
    portal,
    site,
    snapshot_exports,
    snapshots,
    volume_grow,
    volume_replace,
    volumes,
    witness,
)

COMMANDS = [
    *events.COMMANDS,
    *volumes.COMMANDS,
    *volume_grow.COMMANDS,
    *volume_replace.COMMANDS,
    *snapshots.COMMANDS,
    *snapshot_exports.COMMANDS,
    *hosts.COMMANDS,
    *site.COMMANDS,
    *link.COMMANDS,
    *portal.COMMANDS,
    *witness.COMMANDS,
    *configuration.COMMANDS,
]
