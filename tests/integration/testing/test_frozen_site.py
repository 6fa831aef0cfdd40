"""``Site.freeze()``: an array that keeps its connections, but handles nothing."""

import pytest

from pairvol.testing import SessionError, UserError

DATA = b"d" * 512


@pytest.mark.slow
def test_other_site_takes_over_and_the_thawed_one_resyncs(active_active_pair):
    pair = active_active_pair
    disk = pair.a.device(retry_unit_attention=True)
    pair.a.freeze()
    inquiry = disk.submit("INQUIRY")

    assert pair.wait_for_failover() is pair.b
    pair.b.device().write(0, DATA)
    assert not inquiry.done()

    pair.a.thaw()
    inquiry.result()
    pair.wait_until_protected()
    assert disk.read(0) == DATA


def test_frozen_site_refuses_calls_until_it_is_restarted(active_active_pair):
    pair = active_active_pair
    pair.a.freeze()
    pair.a.freeze()
    assert "site a: frozen" in pair.describe()
    for use in pair.a.status, pair.a.heal, lambda: pair.a.commands:
        with pytest.raises(UserError, match="is frozen"):
            use()

    pair.a.restart()
    assert not pair.a.is_frozen and pair.a.status()


def test_sites_close_while_both_are_frozen(array_pair):
    array_pair.a.freeze()
    array_pair.b.freeze()
    array_pair.close()
    assert not array_pair.a.is_running and not array_pair.b.is_running


def test_killed_site_answers_no_command_that_has_arrived_while_it_was_frozen(active_active_pair):
    site = active_active_pair.a
    disk = site.device()
    site.freeze()
    inquiry = disk.submit("INQUIRY")
    with pytest.raises(TimeoutError):
        inquiry.result(timeout=0.2)

    site.kill()
    with pytest.raises(SessionError):
        inquiry.result()
