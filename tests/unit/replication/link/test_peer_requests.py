"""The time for which a request of the peer may wait for the local disk, on a virtual clock."""

from itertools import count

import pytest

from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from target.replication.link.peer_requests import PeerRequests

pytestmark = pytest.mark.sample("one case")

CONNECTION = object()
CHECK_SECONDS = 0.5
PAIR = 7
CHANGES = (FrameType.WRITE, FrameType.WRITES, FrameType.FORWARDED)


class Secondary:
    def __init__(self, *, is_dispensable=True):
        self.now = 0.0
        self.is_blocked = False
        self.requests = PeerRequests(lambda: self.now, lambda pair: is_dispensable, lambda pair: self.is_blocked)
        self.timed_out = {}
        self._numbers = count(1)

    def receive(self, kind=FrameType.WRITE, flags=0, pair=PAIR):
        """Return the local ID, which equals the peer's."""
        return self.requests.add(CONNECTION, Frame(kind, flags=flags, pair=pair, request=next(self._numbers)))

    def run_until(self, seconds):
        while self.now < seconds:
            self.now += CHECK_SECONDS
            self.timed_out |= {each.request: self.now for each in self.requests.remove_stalled(CONNECTION, self.now)}


@pytest.mark.parametrize(
    ("kind", "flags", "is_blocked", "seconds"),
    [
        *((kind, flags, False, 8) for kind in CHANGES for flags in (0, WriteFlag.FUA)),
        *((kind, WriteFlag.FUA, True, 5) for kind in CHANGES),
        (FrameType.FLUSH, 0, True, 8),
        (FrameType.DISK_PROBE, 1, True, 8),
        (FrameType.DISK_PROBE, 0, False, 5),
        (FrameType.READ, 0, False, 5),
    ],
)
@pytest.mark.parametrize("is_dispensable", [True, False])
def test_request_to_a_hung_disk_times_out(kind, flags, is_blocked, seconds, is_dispensable):
    """A change without FUA is durable too if the previous release has sent it."""
    secondary = Secondary(is_dispensable=is_dispensable)
    secondary.is_blocked = is_blocked
    request = secondary.receive(kind, flags)
    secondary.receive(FrameType.RPC)
    secondary.run_until(60)
    assert secondary.timed_out == {request: seconds if is_dispensable else 8}


def test_briefly_blocked_write_does_not_shorten_the_time_of_a_slow_flush():
    secondary = Secondary()
    request = secondary.receive()
    secondary.run_until(4)
    secondary.is_blocked = True
    secondary.run_until(60)
    assert secondary.timed_out == {request: 8}


def test_time_restarts_when_an_earlier_change_completes_but_only_up_to_twice_the_limit():
    secondary = Secondary()
    first, second, third = (secondary.receive() for _ in range(3))
    secondary.run_until(7)
    secondary.requests.complete(first)
    assert secondary.requests.find_prolonged(CONNECTION, secondary.now) is None

    secondary.run_until(14)
    assert secondary.requests.find_prolonged(CONNECTION, secondary.now).request == second
    secondary.requests.complete(second)
    secondary.run_until(60)
    assert secondary.timed_out == {third: 16}


def test_time_does_not_restart_for_a_later_change_a_read_or_another_pair():
    secondary = Secondary()
    others = [secondary.receive(FrameType.READ), secondary.receive(pair=PAIR + 1)]
    stuck = secondary.receive()
    others.append(secondary.receive())
    secondary.run_until(4)
    for each in others:
        secondary.requests.complete(each)
    secondary.run_until(60)
    assert secondary.timed_out == {stuck: 8}
