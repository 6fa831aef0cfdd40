"""The management commands with which the CLI plans its commands on pairs, and runs them at the peer."""

from typing import Literal

from storage_model.formats import Message, Uint32
from storage_model.health.facts import QuorumHost
from storage_model.management.command import CommandSpec, Request
from storage_model.pair.states import Side

Action = Literal["swap", "verify"]


class UsageRequest(Request, frozen=True):
    pairs: tuple[str, ...]


class ReplicaUsage(Message, frozen=True):
    """The logged-in hosts that a replica serves, and whether it may have writes that the other replica lacks."""

    hosts: tuple[str, ...] = ()
    has_own_writes: bool = False
    new_wwid_sources: tuple[Side, ...] = ()
    """The resync sources with which the pair would get a new WWID."""
    quorum_hosts: tuple[QuorumHost, ...] = ()
    has_registrations: bool = False


class PairUsage(Message, frozen=True):
    """The replicas of both sites, by pair name. ``peer`` is empty if the peer does not respond."""

    local: dict[str, ReplicaUsage]
    peer: dict[str, ReplicaUsage]


class PeerStatusRequest(Request, frozen=True):
    name: str


class PeerStatusResult(Message, frozen=True):
    """The data of REPORT PAIR STATUS."""

    data: bytes


class ForwardRequest(Request, frozen=True):
    """A pair-control command for the peer's replica of the pair ``name``. None of these actions discards data."""

    name: str
    action: Action
    expected_epoch: Uint32 = 0
    group: bool = False


class ForwardResult(Message, frozen=True):
    """The peer's reason for refusing the command, as the sense key and the ASC/ASCQ, or None after a success."""

    sense: tuple[int, int] | None = None


class RateRequest(Request, frozen=True):
    """The copy rate for the peer's replicas of ``pairs``, as text such as "20M"."""

    pairs: tuple[str, ...]
    rate: str


PAIR_PEER_RATE = CommandSpec("pair peer-rate", RateRequest, Message)
PAIR_PEER_STATUS = CommandSpec("pair peer-status", PeerStatusRequest, PeerStatusResult, is_read_only=True)
PAIR_FORWARD = CommandSpec("pair forward", ForwardRequest, ForwardResult)
PAIR_USAGE = CommandSpec("pair usage", UsageRequest, PairUsage, is_read_only=True)
