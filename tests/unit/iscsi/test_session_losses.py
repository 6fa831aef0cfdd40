"""The patterns of broken connections and logins that count as a host that keeps losing its session."""

import pytest

from storage_model.nexus import ITNexus
from target.iscsi.session_losses import RECOVERY_SECONDS, SessionLosses

pytestmark = pytest.mark.sample("one case")

NEXUS = ITNexus("iqn.2026-11.org.example:host", bytes(6), 1)


@pytest.mark.parametrize(
    ("session_seconds", "pause_seconds", "is_reported"),
    [
        pytest.param(10, 2, True, id="wrong MTU"),
        pytest.param(0.5, 0, False, id="tool in a loop"),
        pytest.param(3, 10, False, id="monitor that polls"),
        pytest.param(100, 2, False, id="rare losses"),
    ],
)
def test_only_a_host_that_reconnects_is_reported(
    session_seconds: float, pause_seconds: float, is_reported: bool
) -> None:
    losses = SessionLosses()
    now = 0.0
    for _ in range(5):
        losses.record_break(NEXUS, now, now + session_seconds)
        now += session_seconds + pause_seconds
        losses.record_login(NEXUS, now, ends_open_session=False)

    assert bool(losses.list_unstable_hosts(now)) == is_reported
    assert not losses.list_unstable_hosts(now + RECOVERY_SECONDS + 1)
