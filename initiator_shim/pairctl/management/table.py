"""The management commands of ``pairctl``, in the order of ``--help``. [IO]"""

from initiator_shim.pairctl.management import configuration, events

COMMANDS = [
    *events.COMMANDS,
    *configuration.COMMANDS,
]
