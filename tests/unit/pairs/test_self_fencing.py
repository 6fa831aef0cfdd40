"""An array whose state saves are stalled cannot vote, so it drops the link to let its peer take over."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import STALLED_STATE_SAVE_TIMEOUT_TICKS, STATE_SAVE_TIMEOUT_TICKS
from target.failover.self_fencing import SelfFencing


@dataclass
class Array:
    """A fake array with one pair that records its ``set_offline`` calls."""

    pending_save: Generation | None = None
    offline_reasons: list[str] = field(default_factory=list)

    def set_offline(self, reason: str) -> None:
        self.offline_reasons.append(reason)

    def watch(self, *, armed: bool = True, hangs: bool) -> SelfFencing:
        replica = SimpleNamespace(is_failover_ready=armed, watched_disk=SimpleNamespace(is_stalled=hangs))
        control: Any = SimpleNamespace(replica=replica, pair=SimpleNamespace(s_vol=SimpleNamespace(is_stalled=False)))
        return SelfFencing(self, self, {"data0": control})


@pytest.mark.parametrize(
    ("hangs", "timeout_ticks"), [(True, STALLED_STATE_SAVE_TIMEOUT_TICKS), (False, STATE_SAVE_TIMEOUT_TICKS)]
)
def test_stalled_save_takes_link_offline_until_it_completes(hangs: bool, timeout_ticks: int) -> None:
    array = Array(Generation(1))
    watch = array.watch(hangs=hangs)
    for _ in range(timeout_ticks):
        watch.tick()
        assert not array.offline_reasons
    for _ in range(3):
        watch.tick()
    assert len(array.offline_reasons) == 1 and array.offline_reasons[0]
    array.pending_save = None
    watch.tick()
    assert array.offline_reasons[1:] == [""]


def test_link_stays_online_if_peer_is_not_failover_ready() -> None:
    array = Array(Generation(1))
    watch = array.watch(armed=False, hangs=True)
    for _ in range(2 * STATE_SAVE_TIMEOUT_TICKS):
        watch.tick()
    assert not array.offline_reasons


def test_link_stays_online_while_slow_saves_complete() -> None:
    array = Array()
    watch = array.watch(hangs=True)
    for number in range(2 * STATE_SAVE_TIMEOUT_TICKS):
        array.pending_save = Generation(number)
        watch.tick()
    assert not array.offline_reasons
