"""The addresses on which the array cannot listen, each with the command that changes it. [IO]"""

import errno
from collections.abc import Iterator

from storage_model.options.address import Address, describe_loopback_name
from storage_model.process.host_name import get_host_name
from storage_model.process.listening_sockets import ListeningSockets, Purpose, describe_listen_error
from storage_model.shell import format_command
from target.api.site_facts import UnavailableAddress
from target.configuration.config import ArrayConfig
from target.configuration.site_record import Setup
from target.runtime.machine_identity import is_this_machine

_PLACEHOLDER = "ADDRESS"
_IF_CHANGED = "If the address has changed"


def list_unavailable_addresses(sockets: ListeningSockets, config: ArrayConfig) -> Iterator[UnavailableAddress]:
    """Yield the facts on each socket at which clients cannot connect."""
    failed = [(each, error) for each in sockets if (error := each.find_error())]
    portals = [each.address for each in sockets if each.purpose is Purpose.PORTAL]
    failed_portals = [each.address for each, _ in failed if each.purpose is Purpose.PORTAL]

    for each, error in failed:
        problem = describe_listen_error(error)
        choices = tuple(_suggest_changes(each.purpose, each.address, config, failed_portals))
        if error.errno == errno.EADDRINUSE:
            problem += "; stop the program that ss -ltnp shows there"
            choices = ()
        elif error.errno == errno.EADDRNOTAVAIL and not get_host_name(each.address.host).is_literal:
            problem += "; correct the name's address in DNS or /etc/hosts"
        blocks_logins = each.purpose is Purpose.PORTAL and failed_portals == portals
        yield UnavailableAddress(f"{each.purpose} {each.address}", problem, choices, blocks_logins)

    if config.setup is not None:
        yield from _list_loopback_names(sockets, config.setup)


def _list_loopback_names(sockets: ListeningSockets, setup: Setup) -> Iterator[UnavailableAddress]:
    """Yield each socket whose name leads only to loopback, if it is a vault's or the peer is another machine."""
    for each in sockets:
        is_for_others = each.purpose is Purpose.PORTAL or each.address.host == setup.local_link_address.host
        if not is_for_others:
            continue

        # The socket keeps an earlier address of the name, but only until the array restarts.
        problem = describe_loopback_name(each.address.host, get_host_name(each.address.host).poll())
        if problem and (each.purpose is Purpose.VAULT or _has_remote_peer(setup)):
            yield UnavailableAddress(f"{each.purpose} {each.address}", problem)


def _has_remote_peer(setup: Setup) -> bool:
    """Return True if the peer is known to have addresses, and none is of this machine. Waits for no name server."""
    addresses = [] if setup.peer is None else get_host_name(setup.peer.address.host).poll()
    return bool(addresses) and not any(map(is_this_machine, addresses))


def _suggest_changes(
    purpose: Purpose, address: Address, config: ArrayConfig, failed_portals: list[Address]
) -> Iterator[tuple[str, str]]:
    """Yield each command that changes an ``address`` on which the array cannot listen, after its condition.

    The command depends on where the address was set: by ``site set``, in a hand-written file, or by ``init --listen``.
    The link and a vault have no case of their own, because both follow the link address.
    """
    setup = config.setup
    if purpose is Purpose.API:
        yield _IF_CHANGED, format_command("pairvol site set --api {}:{}", _PLACEHOLDER, address.port)
    elif purpose is Purpose.WEB and "listen" not in config.http.origin.given_keys:
        yield _IF_CHANGED, format_command("pairvol site set --http {}:{}", _PLACEHOLDER, address.port)
    elif setup is None or _is_hand_written(purpose, address, setup):
        yield "After correcting it in the configuration file", "pairvol config reload"
    elif setup.listen_host:
        # Behind NAT, site set changes only the public addresses.
        command = format_command(
            "pairvol init {} --address {} --listen {}", setup.site, setup.link_address.host, _PLACEHOLDER
        )
        yield f"{_IF_CHANGED}, after stopping the array", f"{command} --vault" if purpose is Purpose.VAULT else command
    elif purpose is Purpose.PORTAL:
        working = [str(each) for each in setup.portals if each not in failed_portals]
        yield _IF_CHANGED, format_command("pairvol site set --portal {}", [*working, f"{_PLACEHOLDER}:{address.port}"])
        if working:
            yield "If it is gone for good", format_command("pairvol site set --portal {}", working)
    else:
        yield _IF_CHANGED, format_command("pairvol site set {} --link-address {}", setup.site, _PLACEHOLDER)


def _is_hand_written(purpose: Purpose, address: Address, setup: Setup) -> bool:
    return purpose is Purpose.WEB or (purpose is Purpose.PORTAL and address not in map(setup.localize, setup.portals))
