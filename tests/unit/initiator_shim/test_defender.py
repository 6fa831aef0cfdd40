"""The time after which the owner of a quorum disk gives up."""

from collections.abc import Callable
from functools import partial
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
    defence = Defence(OFFLINE, [can_write], check_session=lambda: None)
    check = partial(defence.check_writes, can_write)
    run(defence, 100, defence.renew, check)

    can_write.return_value = False
    run(defence, RENEWAL_TIMEOUT_SECONDS, defence.renew, check)
    with pytest.raises(DiskError, match="offline"):
        defence.tick()


def test_owner_that_can_write_outlasts_a_held_renewal_and_a_held_check() -> None:
    held, can_write = Mock(), Mock(return_value=True)
    defence = Defence(OFFLINE, [held, can_write], check_session=lambda: None)
    run(defence, 100, partial(defence.check_writes, can_write))


def test_failures_on_one_path_do_not_shorten_the_wait_for_a_held_check() -> None:
    held, can_write = Mock(), Mock(return_value=False)
    defence = Defence(OFFLINE, [held, can_write], check_session=lambda: None)
    run(defence, HELD_TIMEOUT_SECONDS, defence.renew, partial(defence.check_writes, can_write))


def test_owner_survives_failed_checks_after_a_held_command_but_not_for_ever() -> None:
    can_write = Mock(return_value=False)
    defence = Defence(OFFLINE, [can_write], check_session=lambda: None)
    run(defence, MAX_IO_HOLD_SECONDS)
    run(defence, 3, defence.renew, partial(defence.check_writes, can_write))
    with pytest.raises(DiskError):
        run(defence, HELD_TIMEOUT_SECONDS - MAX_IO_HOLD_SECONDS)
