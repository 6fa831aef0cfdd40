"""The management commands of ``pairctl``, in the order of ``--help``. [IO]"""

from initiator_shim.pairctl.management import configuration, events, site

COMMANDS = [
    *events.COMMANDS,
    *site.COMMANDS,
    *configuration.COMMANDS,
]
