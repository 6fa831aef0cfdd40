"""The declaration of ``pair usage``, from which the CLI plans the commands on pairs."""

from storage_model.formats import Message
from storage_model.management.command import CommandSpec, Request
from storage_model.pair.states import Side


class UsageRequest(Request, frozen=True):
    pairs: tuple[str, ...]


class ReplicaUsage(Message, frozen=True):
    """The logged-in hosts that a replica serves, and whether it may have writes that the other replica lacks."""

    hosts: tuple[str, ...] = ()
    has_own_writes: bool = False
    new_wwid_sources: tuple[Side, ...] = ()
    """The resync sources with which the pair would get a new WWID."""


class PairUsage(Message, frozen=True):
    """The replicas of both sites, by pair name. ``peer`` is empty if the peer does not respond."""

    local: dict[str, ReplicaUsage]
    peer: dict[str, ReplicaUsage]


PAIR_USAGE = CommandSpec("pair usage", UsageRequest, PairUsage, is_read_only=True)
