"""The settings of the API's TLS listener, which only ``pairvol site set --api`` changes."""

from storage_model.formats import Stored
from storage_model.options.address import Address
from target.network.key_pair import KeyPair


class ApiListener(Stored, frozen=True):
    """Clients connect to ``address``. ``listen`` differs from it behind NAT, or if it is a wildcard."""

    address: Address
    listen: Address
    key_pair: KeyPair
