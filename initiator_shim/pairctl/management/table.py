"""The management commands of ``pairctl``, in the order of ``--help``. [IO]"""

from initiator_shim.pairctl.management import configuration, events, hosts, site, volumes

COMMANDS = [
    *events.COMMANDS,
    *volumes.COMMANDS,
    *site.COMMANDS,
    *configuration.COMMANDS,
    *hosts.COMMANDS,
]
