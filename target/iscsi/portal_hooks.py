"""The points at which the emulator observes and disturbs iSCSI connections."""

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Protocol

from storage_model.volume import Buffer
from target.iscsi.connection import Connection
from target.iscsi.events import RequestFilter
from target.iscsi.request_history import RequestHistory

if TYPE_CHECKING:
    from target.iscsi.trace_output import Trace


class ConnectionDriver(Protocol):
    """The I/O side of a connection. ``PortalConnection`` implements and documents it."""

    portal_group_tag: int

    def run_in_background(self, coroutine: Coroutine[Any, Any, None]) -> None: ...
    def reset(self) -> None: ...


class TrafficObserver(Protocol):
    """A passive reader of the bytes of one connection. ``now`` is the monotonic time."""

    def observe_initiator(self, data: Buffer, now: float) -> None: ...
    def observe_target(self, data: Buffer, now: float) -> None: ...
    def observe_reset(self, now: float) -> None: ...
    def close(self, now: float) -> None: ...


class PortalHooks:
    """The hooks of an array that is not under test. ``target.emulator.hooks`` overrides them."""

    history: RequestHistory | None = None
    """The record of received requests. If there is one, all connections are traced."""
    trace: Trace | None = None
    """A trace that outlives the array, and replaces that of its configuration."""

    def create_request_filter(
        self, connection: Connection, driver: ConnectionDriver, clock: Callable[[], float]
    ) -> RequestFilter | None:
        """Return the filter of a new connection. ``clock`` returns the monotonic time."""
        return None

    def locate_portal(self, initiator_name: str, address: str, reached_at: str | None) -> str:
        """Return the portal ``address`` as the initiator sees it. A discovery has ``reached_at`` a local address."""
        return address

    def create_observer(self, portal_group_tag: int) -> TrafficObserver | None:
        """Return the observer of a new traced connection."""
        return None
