"""The first commands at an active/active secondary that has restarted."""

import pytest

from pairvol.testing import ActiveActivePair, PairState


@pytest.mark.slow
def test_write_before_the_handshake_waits_for_it(active_active_pair: ActiveActivePair) -> None:
    """For a host without multipath, NOT READY would be an I/O error."""
    sites = active_active_pair
    host = sites.b.host()
    sites.link.cut()
    sites.wait_until(lambda: sites.b.status().state is PairState.PSUE)
    sites.b.kill()
    sites.link.restore()
    sites.link.delay(0.05)

    sites.b.restart()
    host.reconnect()
    host.write(0, b"x" * 512)
    assert sites.a.volume().read() == b"x" * 512
