"""The counters of the replication link."""

from dataclasses import dataclass

from target.runtime.io_counters import OperationCounters


@dataclass(slots=True)
class LinkTraffic:
    """Running totals over all connections. The bytes include frame headers, but not the overhead of TLS.

    A connection adds to the fields directly, because a method call per frame would slow mirrored writes.
    """

    round_trips: OperationCounters
    """The delay probes. They queue behind data like a write, but the peer answers them without its disk."""
    sent_bytes: int = 0
    received_bytes: int = 0
    received_requests: int = 0
    answered_requests: int = 0
    """This array's requests that the peer has answered. One request can carry a batch of writes."""
    answer_seconds: float = 0.0
    """The sum of their latencies, which include the peer's disk."""
