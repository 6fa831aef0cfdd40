"""The addresses at which the fixtures of this process listen. Linux hosts may connect to these. [IO]"""

from collections.abc import Iterator
from contextlib import contextmanager

from storage_model.options.address import Address
from target.emulator.storage_network import aliasing

_fixtures: dict[Address, object] = {}


@contextmanager
def publishing(address: Address, fixture: object) -> Iterator[None]:
    """Name ``address`` as one of ``fixture`` during the block."""
    _fixtures[address] = fixture
    try:
        with aliasing(address):
            yield
    finally:
        _fixtures.pop(address, None)


def is_published(address: Address) -> bool:
    return address in _fixtures


def list_addresses(fixture: object = None) -> list[Address]:
    """Return the addresses of one fixture, or of all. Any thread may call this."""
    return [address for address, owner in _fixtures.copy().items() if fixture is None or owner is fixture]
