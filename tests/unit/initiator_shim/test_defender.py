"""The time after which the owner of a quorum disk gives up."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from initiator_shim.resource_agent.defender import HELD_TIMEOUT_SECONDS, Defence
from initiator_shim.resource_agent.ownership import RENEWAL_TIMEOUT_SECONDS, DiskError
from storage_model.pair.timeouts import MAX_IO_HOLD_SECONDS

OFFLINE = Mock(execute=Mock(side_effect=DiskError("offline")))


def run(defence: Defence, seconds: float, *jobs: Callable[[], None]) -> None:
    """Let time pass, in which only ``jobs`` get replies to their commands."""
    for _ in range(int(seconds)):
        defence.tick()
        for job in jobs:
            job()


def test_owner_gives_up_15_s_after_it_could_last_write() -> None:
    can_write = Mock(return_value=True)
    defence = Defence(OFFLINE, can_write)
    run(defence, 100, defence.renew, defence.check_writes)

    can_write.return_value = False
    run(defence, RENEWAL_TIMEOUT_SECONDS, defence.renew, defence.check_writes)
    with pytest.raises(DiskError, match="offline"):
        defence.tick()


def test_owner_that_can_write_outlasts_a_held_renewal() -> None:
    defence = Defence(OFFLINE, lambda: True)
    run(defence, 100, defence.check_writes)


def test_owner_survives_failed_checks_after_a_held_command_but_not_for_ever() -> None:
    defence = Defence(OFFLINE, lambda: False)
    run(defence, MAX_IO_HOLD_SECONDS)
    run(defence, 3, defence.renew, defence.check_writes)
    with pytest.raises(DiskError):
        run(defence, HELD_TIMEOUT_SECONDS - MAX_IO_HOLD_SECONDS)
