"""What one Linux host may reach, and the commands with which its kernel finds the way. [IO]

A fixture's URL has an address such as 127.0.0.1:40123. A rule in the host sends just that port to the uplink, so URLs
work unchanged, and the host keeps its own loopback. The storage network is behind the uplink too. The rules only
route; the switch decides.
"""

import socket
from collections.abc import Iterable, Mapping, Sequence
from functools import cache

from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, Address, is_wildcard_address, parse_address
from target.emulator.storage_network import SUBNET, get_alias, get_portal
from target.testing.addresses import is_published, list_addresses
from target.testing.array import IscsiArray, Port
from target.testing.linux.switch import GATEWAY, MTU

_DEFAULT_PORTS = {"iscsi": ISCSI_PORT, "http": 80, "https": 443, "mqtt": 1883}
# The host's own connections get ports above those of the fixtures, or a rule could take a reply on its loopback.
_SETUP = """
[ ! -e /sys/class/net/eth0 ] || ip link set eth0 name vec0
echo 1 >/proc/sys/net/ipv4/conf/vec0/route_localnet
echo 1 >/proc/sys/net/ipv4/conf/vec0/accept_local
echo 61000 65535 >/proc/sys/net/ipv4/ip_local_port_range
"""


class Routes:
    """The view of the network from the host ``name``.

    ``hosts`` has the address of each host by name, and ``cuts`` is that of the switch. Others change both.
    """

    def __init__(self, name: str, hosts: Mapping[str, str], cuts: set[frozenset[str | Address]]) -> None:
        self.name = name
        self.address = hosts[name]
        self._hosts = hosts
        self._cuts = cuts
        self._allowed: set[Address] = set()
        self._routed: set[Address] = set()
        self._named: set[str] = set()

    def allow(self, *addresses: Address) -> None:
        """Open the uplink for ``addresses``. Those of the hosts are on the switch, and must not be sent there."""
        hosts = set(self._hosts.values())
        self._allowed.update([address for address in addresses if address.host not in hosts])

    def admit_portal(self, portal: Address) -> Address:
        """Return the IPv4 address of ``portal`` in the host, and allow it unless it is a fixture's. Raises UserError.

        Another program may get the port of a fixture that has ended, and iscsid would log in there.
        """
        address = resolve(Address(self._hosts.get(portal.host, portal.host), portal.port))
        address = get_portal(address) or address
        if address not in self.list_reachable():
            self.allow(address)
        return get_alias(address)

    def can_reach(self, address: Address) -> bool:
        """Return True if ``address`` is in :meth:`list_reachable`. The usual cases need no list."""
        is_fixture = is_published(address) and address.host != "0.0.0.0"  # noqa: S104 - the list has it as loopback
        return is_fixture or address in self._allowed or address in self.list_reachable()

    def list_reachable(self) -> set[Address]:
        return self._allowed.union(_resolve_all(list_addresses()))

    def cut(self, ends: Sequence[str | Address]) -> None:
        """Cut the ways to hosts and addresses. Raises UserError if the host has no such way."""
        known = {*self._hosts, *self.list_reachable()} - {self.name}
        if unknown := [end for end in ends if end not in known]:
            raise UserError(f"host {self.name} has no way to {unknown[0]}", fix="give another host, or a fixture")
        self._cuts.update(frozenset((self.name, end)) for end in ends)

    def restore(self, ends: Iterable[str | Address]) -> None:
        self._cuts.difference_update([frozenset((self.name, end)) for end in ends])

    def list_cut_ends(self) -> list[str | Address]:
        return [end for cut in list(self._cuts) if self.name in cut for end in cut if end != self.name]

    def take_setup(self) -> str:
        """Return the script that configures the network of a kernel that has just started."""
        self._routed.clear()
        self._named.clear()  # a crash loses the latest lines of /etc/hosts
        return _SETUP + self._take_script(
            "link set lo up",
            f"address add {self.address}/24 dev vec0",
            f"link set vec0 mtu {MTU} up",
            f"route add {SUBNET} via {GATEWAY}",
            "rule add pref 2 lookup local",
            "rule delete pref 0",
            f"route add default via {GATEWAY} src {self.address} table 100",
        )

    def take_updates(self) -> str:
        """Return a script for the fixtures and hosts that are new since the last call, or "" if there are none."""
        return self._take_script()

    def _take_script(self, *commands: str) -> str:
        addresses = self.list_reachable() - self._routed
        names = set(self._hosts) - self._named
        self._routed |= addresses
        self._named |= names

        lines = [f"{self._hosts[name]} {name}" for name in sorted(names)]
        script = "".join(f"grep -qxF '{line}' /etc/hosts || echo {line} >>/etc/hosts\n" for line in lines)
        rules = [f"rule add pref 1 iif lo to {host} ipproto tcp dport {port} lookup 100" for host, port in addresses]
        if commands or rules:
            script += "\n".join(["ip -batch - <<END", *commands, *rules, "END\n"])
        return script


def find_addresses(server: IscsiArray | Port | str) -> list[Address]:
    """Return the IPv4 addresses of an array, a port, a URL or a ``HOST:PORT``. Raises UserError."""
    if isinstance(server, IscsiArray):
        return _resolve_all(list_addresses(server))
    if isinstance(server, Port):
        server = server.address
    if not isinstance(server, str):
        raise UserError(f"{server!r} has no address", fix="give a host, an array, a site, a port, a URL or 'HOST:PORT'")

    scheme, separator, rest = server.partition("://")
    location = rest.rpartition("@")[2].partition("/")[0] if separator else server
    address = resolve(parse_address(location, "server", _DEFAULT_PORTS.get(scheme)))
    return [get_portal(address) or address]


@cache
def resolve(address: Address) -> Address:
    """Return the IPv4 address to which a client of ``address`` connects. Raises UserError if there is none."""
    try:
        return Address(
            "127.0.0.1" if is_wildcard_address(address.host) else socket.gethostbyname(address.host), address.port
        )
    except OSError:
        raise UserError(f"{address} has no IPv4 address, which a Linux host requires") from None


def _resolve_all(addresses: Iterable[Address]) -> list[Address]:
    return [resolve(address) for address in addresses if ":" not in address.host or is_wildcard_address(address.host)]
