"""Session state: negotiated parameters, the CmdSN window, and the session table (RFC 7143 §4.2)."""

from dataclasses import dataclass

from storage_model.standards.serial_number import in_window, serial_add

MAX_TSIH = 0xFFFF


@dataclass(slots=True)
class SessionParameters:
    """Negotiated session parameters, initialised to the RFC defaults (§13). Lengths are in bytes.

    ``max_recv_data_segment_length`` is the target's own value.
    """

    header_digest: bool = False
    data_digest: bool = False
    initial_r2t: bool = True
    immediate_data: bool = True
    max_burst_length: int = 262144
    first_burst_length: int = 65536
    max_outstanding_r2t: int = 1
    max_recv_data_segment_length: int = 8192
    initiator_max_recv_data_segment_length: int = 8192


class CommandWindow[T]:
    """CmdSN ordering and flow control (§4.2.2.1).

    ``active`` counts commands that were delivered but not completed. Each occupies one slot of the window, so MaxCmdSN
    never decreases. At most ``size`` items wait for a gap in CmdSN to be filled.
    """

    def __init__(self, first_cmd_sn: int, size: int) -> None:
        self.exp_cmd_sn = first_cmd_sn
        self.active = 0
        self._size = size
        self._out_of_order: dict[int, T | None] = {}
        self._rejected_cmd_sn: int | None = None

    @property
    def max_cmd_sn(self) -> int:
        return (self.exp_cmd_sn + self._size - self.active - 1) & 0xFFFFFFFF

    @property
    def can_accept_next(self) -> bool:
        """Whether the window has a free slot and no item is waiting for a CmdSN gap to be filled."""
        return not self._out_of_order and self.active < self._size

    def try_accept(self, cmd_sn: int) -> bool:
        """Advance ExpCmdSN and return True if the command ``cmd_sn`` is next in order and can be delivered at once.

        This is a shortcut for the common case. If it returns False, pass the command to :meth:`receive`.
        """
        if cmd_sn != self.exp_cmd_sn or self._out_of_order or self.active >= self._size:
            return False
        self.exp_cmd_sn = (cmd_sn + 1) & 0xFFFFFFFF
        return True

    def is_in_window(self, cmd_sn: int) -> bool:
        """Return whether ``cmd_sn`` lies between ExpCmdSN and MaxCmdSN, inclusive."""
        return in_window(cmd_sn, self.exp_cmd_sn, self.max_cmd_sn)

    def receive(self, cmd_sn: int, item: T) -> list[T]:
        """Accept ``item`` and return the items that can now be delivered, in CmdSN order.

        A duplicate CmdSN or one outside the window is silently ignored, as the RFC requires.
        """
        # After a Reject, the initiator may either reuse that CmdSN or skip it.
        if self.exp_cmd_sn == self._rejected_cmd_sn:
            self._rejected_cmd_sn = None
            if cmd_sn == serial_add(self.exp_cmd_sn, 1):  # the initiator does not plug the gap
                self.exp_cmd_sn = cmd_sn

        if self.try_accept(cmd_sn):
            return [item]
        if not self.is_in_window(cmd_sn) or cmd_sn in self._out_of_order:
            return []
        self._out_of_order[cmd_sn] = item
        return self._deliver()

    def get_waiting(self, cmd_sn: int) -> T | None:
        """Return the item ``cmd_sn`` if it waits for a gap to be filled."""
        return self._out_of_order.get(cmd_sn)

    def reject(self, cmd_sn: int) -> None:
        """Expect ``cmd_sn`` again, because its request was rejected (§7.3), unless a later one has been delivered.

        The initiator may also continue with the next CmdSN, so that one without this recovery keeps its session.
        """
        if self.exp_cmd_sn == serial_add(cmd_sn, 1):
            self.exp_cmd_sn = self._rejected_cmd_sn = cmd_sn

    def cancel(self, cmd_sn: int) -> list[T]:
        """Skip ``cmd_sn``, whose command was aborted. Return the later items that can now be delivered, in order."""
        if self.is_in_window(cmd_sn):
            self._out_of_order[cmd_sn] = None
        return self._deliver()

    def _deliver(self) -> list[T]:
        ready: list[T] = []
        while self.exp_cmd_sn in self._out_of_order:
            item = self._out_of_order.pop(self.exp_cmd_sn)
            self.exp_cmd_sn = serial_add(self.exp_cmd_sn, 1)
            if item is not None:
                ready.append(item)
        return ready


@dataclass(frozen=True, slots=True)
class SessionKey:
    """The identity of a session: initiator port and portal group (§4.4.3). A second login reinstates the session."""

    initiator_name: str
    isid: bytes
    portal_group_tag: int = 1


class SessionTable[T]:
    """The active sessions and their TSIHs, by ``SessionKey``. ``T`` is the portal's per-session object."""

    def __init__(self) -> None:
        self._sessions: dict[SessionKey, tuple[int, T]] = {}
        self._tsihs: set[int] = set()  # TSIHs in use, so that a login need not scan all sessions
        self._last_tsih = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def get(self, key: SessionKey) -> T | None:
        entry = self._sessions.get(key)
        return entry[1] if entry else None

    def new_tsih(self) -> int:
        """Return a non-zero TSIH that no session in the table uses. There are always far fewer than 2**16 sessions."""
        assert len(self._tsihs) < MAX_TSIH - 1
        tsih = self._last_tsih % MAX_TSIH + 1
        while tsih in self._tsihs:
            tsih = tsih % MAX_TSIH + 1
        self._last_tsih = tsih
        return tsih

    def add(self, key: SessionKey, session: T) -> int:
        """Add a session and return its newly assigned TSIH."""
        assert key not in self._sessions, "a session must end before it is reinstated"
        tsih = self.new_tsih()
        self._sessions[key] = (tsih, session)
        self._tsihs.add(tsih)
        return tsih

    def remove(self, key: SessionKey, session: T) -> None:
        """Remove ``session`` if it is still the one registered under ``key``."""
        if self.get(key) is session:
            self._tsihs.discard(self._sessions.pop(key)[0])

    def has_tsih(self, key: SessionKey, tsih: int) -> bool:
        entry = self._sessions.get(key)
        return entry is not None and entry[0] == tsih
