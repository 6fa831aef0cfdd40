"""The protocol between the demo's controller and a cluster node: JSON lines on the node's standard input and output.

The controller sends requests, ``{"order": NAME, "id": N, ...}``, and the node responds with ``{"answer": N, ...}``. The
node also sends unsolicited events, ``{"event": NAME, "at": SECONDS, ...}``. Times come from the monotonic clock, which
all processes on a machine share.
"""

import json
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

Fields = dict[str, Any]
LINE_LIMIT = 65536


class Order(StrEnum):
    """A request from the controller to a node."""

    START = "start"
    """Join the cluster: RESERVE the quorum volume at the monotonic time ``at``."""
    MANAGE = "manage"
    """Write the cluster management data. Sent to the winner."""
    MOUNT = "mount"
    """Mount the site's data volume and start the application on it."""
    ARM = "arm"
    """Split the quorum pair to arm it for the next race. Sent to the owner."""
    QUIESCE = "quiesce"
    """Stop the applications, so that their records can be counted. The node stays in the cluster."""
    WRITE_QUORUM = "write quorum"
    """Attempt one write to the quorum volume, regardless of ownership."""
    RACE = "race"
    """RESERVE the quorum volume at the monotonic time ``at``, and do nothing else."""
    RELEASE = "release"
    """RELEASE the quorum volume."""


class Event(StrEnum):
    """An event that a node reports to the controller."""

    READY = "ready"
    PEER_SEEN = "peer seen"
    RESERVE = "reserve"
    JOINED = "joined"
    MANAGED = "management data written"
    MOUNTED = "mounted"
    APPLICATION_STARTED = "application started"
    APPLICATION_STOPPED = "application stopped"
    APPLICATION_FAILED = "application failed"
    ARMED = "armed"
    PEER_LOST = "peer lost"
    RESET = "reset"
    TAKEOVER = "takeover"
    TAKEOVER_REFUSED = "takeover refused"
    TAKEOVER_DONE = "takeover done"
    OWNERSHIP_LOST = "ownership lost"
    QUORUM_LOST = "quorum lost"
    RETIRED = "retired"
    BROKEN = "broken"


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """A node's settings, passed as one JSON argument. Addresses are ``(host, port)``, and times are in seconds."""

    site: str
    shim: tuple[str, int]
    target_name: str
    broker: tuple[str, int]
    acknowledgements: str
    heartbeat_interval: float
    heartbeat_timeout: float
    renewal_interval: float
    record_interval: float
    hesitation: float = 0.0

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "NodeSettings":
        fields = json.loads(text)
        return cls(**{**fields, "shim": tuple(fields["shim"]), "broker": tuple(fields["broker"])})


def encode_line(fields: Fields) -> bytes:
    return json.dumps(fields).encode() + b"\n"


def decode_line(line: bytes) -> Fields:
    """Parse one message. Raises ValueError if the line is not a JSON object."""
    fields = json.loads(line)
    if not isinstance(fields, dict):
        raise ValueError(f"not a JSON object: {line[:100]!r}")
    return fields
