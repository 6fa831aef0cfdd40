"""When an array leaves the other one alone: it cannot save its state, and so can agree to nothing."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import STALLED_STATE_SAVE_TIMEOUT_TICKS, STATE_SAVE_TIMEOUT_TICKS
from target.failover.self_fencing import SelfFencing


@dataclass
class Array:
    """One with one pair, whose disk hosts wait for, or do not."""

    pending_save: Generation | None = None
    told: list[str] = field(default_factory=list)

    def set_offline(self, reason: str) -> None:
        self.told.append(reason)

    def watch(self, *, armed: bool = True, hangs: bool) -> SelfFencing:
        replica = SimpleNamespace(is_failover_ready=armed, watched_disk=SimpleNamespace(is_stalled=hangs))
        control: Any = SimpleNamespace(replica=replica, pair=SimpleNamespace(s_vol=SimpleNamespace(is_stalled=False)))
        return SelfFencing(self, self, {"data0": control})


@pytest.mark.parametrize(
    ("hangs", "patience"), [(True, STALLED_STATE_SAVE_TIMEOUT_TICKS), (False, STATE_SAVE_TIMEOUT_TICKS)]
)
def test_it_comes_back_with_its_disk(hangs: bool, patience: int) -> None:
    array = Array(Generation(1))
    watch = array.watch(hangs=hangs)
    for _ in range(patience):
        watch.tick()
        assert not array.told
    for _ in range(3):
        watch.tick()
    assert len(array.told) == 1 and array.told[0]
    array.pending_save = None
    watch.tick()
    assert array.told[1:] == [""]


def test_it_stays_where_the_other_one_could_not_go_on() -> None:
    array = Array(Generation(1))
    watch = array.watch(armed=False, hangs=True)
    for _ in range(2 * STATE_SAVE_TIMEOUT_TICKS):
        watch.tick()
    assert not array.told


def test_it_stays_while_its_saves_end_however_slowly() -> None:
    array = Array()
    watch = array.watch(hangs=True)
    for number in range(2 * STATE_SAVE_TIMEOUT_TICKS):
        array.pending_save = Generation(number)
        watch.tick()
    assert not array.told
