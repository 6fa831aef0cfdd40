"""Limits on logged-in sessions: no client can take them all, even with invented initiator names."""

from itertools import count

from storage_model.process.connection_limits import SessionLimits

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"
LIMIT = 1024
LIMIT_PER_NAME = LIMIT // 4


def fill(limits: SessionLimits[object], host: str, account: str = "", name: str | None = None) -> int:
    """Admit sessions until one is rejected, and return their number. Without ``name``, each gets a new name."""
    for number in count():
        if limits.admit(object(), host, account, name or f"iqn.2026-11.org.example:{number}"):
            return number
    raise AssertionError


def test_one_initiator_name_gets_a_quarter_of_the_sessions_per_address() -> None:
    limits = SessionLimits[object](LIMIT)
    assert fill(limits, A, name="guest") == LIMIT_PER_NAME
    assert fill(limits, A, name="host") == LIMIT_PER_NAME
    assert fill(limits, B, name="guest") == LIMIT_PER_NAME, "the same name at another address has its own limit"


def test_client_with_invented_names_gets_half_of_the_free_sessions() -> None:
    limits = SessionLimits[object](LIMIT)
    assert [fill(limits, host) for host in (A, B, C)] == [LIMIT // 2, LIMIT // 4, LIMIT // 8]


def test_chap_accounts_at_one_address_are_separate_clients() -> None:
    limits = SessionLimits[object](LIMIT)
    fill(limits, A, "guest")
    assert fill(limits, A, "host", "host") == LIMIT_PER_NAME


def test_distinct_clients_can_fill_the_whole_limit() -> None:
    limits = SessionLimits[object](8)
    assert [limits.admit(number, f"192.0.2.{number}", "", "host") for number in range(8)] == [""] * 8
    assert limits.admit(8, "192.0.2.8", "", "host") == "the limit of 8 sessions is reached"


def test_released_session_frees_its_slot_and_its_counters() -> None:
    limits = SessionLimits[int](2)
    for number in range(100):
        assert limits.admit(number, A, "", f"host{number}") == ""
        assert "192.0.2.1 has 1 sessions" in limits.admit(-1, A, "", "host")
        limits.release(number)
        limits.release(number)
    assert len(limits) == 0 and not limits._count_by_client and not limits._count_by_name
