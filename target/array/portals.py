"""The addresses at which initiators reach this array, for the output of management commands. [IO]"""

import socket

from storage_model.options.address import format_address, is_wildcard_address, split_address
from target.array.array import Array
from target.model.management.hosts import Portal


def list_portals(array: Array) -> tuple[Portal, ...]:
    """Return the portals, as discovery would report them.

    A wildcard address is replaced with that of the replication link, or else with the machine's name.
    """
    link = array.config.remote_copy
    own_host = socket.gethostname() if link is None or is_wildcard_address(link.listen.host) else link.listen.host
    found: dict[str, int] = {}
    configured = array.config.tagged_portals
    for tag, group in sorted(array.portal.groups.items()):
        awaited = [str(address) for address, its_tag in configured if its_tag == tag]
        for host, port in map(split_address, group.advertised or group.addresses or awaited):
            found.setdefault(format_address((own_host if is_wildcard_address(host) else host, port)), tag)
    return tuple(Portal(address, tag) for address, tag in found.items())
