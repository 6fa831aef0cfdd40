"""The management commands of ``pairctl``, in the order of ``--help``. [IO]"""

from initiator_shim.pairctl.commands import (
    configuration,
    events,
    hosts,
    link,
    site,
    snapshots,
    volumes,
    witness,
)

COMMANDS = [
    *events.COMMANDS,
    *volumes.COMMANDS,
    *snapshots.COMMANDS,
    *hosts.COMMANDS,
    *site.COMMANDS,
    *link.COMMANDS,
    *witness.COMMANDS,
    *configuration.COMMANDS,
]
