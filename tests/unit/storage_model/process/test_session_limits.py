"""Sessions that are logged in: no client takes all places, whatever names it invents."""

from itertools import count

from storage_model.process.connection_limits import SessionLimits

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"
LIMIT = 1024
OF_ONE_NAME = LIMIT // 4


def fill(places: SessionLimits[object], host: str, account: str = "", name: str | None = None) -> int:
    """How many sessions a client gets that takes what it can; without a ``name`` it invents one for each."""
    for number in count():
        if places.admit(object(), host, account, name or f"iqn.2026-11.org.example:{number}"):
            return number
    raise AssertionError


def test_one_name_gets_a_quarter() -> None:
    places = SessionLimits[object](LIMIT)
    assert fill(places, A, name="guest") == OF_ONE_NAME
    assert fill(places, A, name="host") == OF_ONE_NAME
    assert fill(places, B, name="guest") == OF_ONE_NAME, "whoever takes another's name does not take its places"


def test_invented_names_leave_half_and_half_of_the_rest() -> None:
    places = SessionLimits[object](LIMIT)
    assert [fill(places, host) for host in (A, B, C)] == [LIMIT // 2, LIMIT // 4, LIMIT // 8]


def test_accounts_at_one_address_are_clients_of_their_own() -> None:
    places = SessionLimits[object](LIMIT)
    fill(places, A, "guest")
    assert fill(places, A, "host", "host") == OF_ONE_NAME


def test_each_place_can_be_a_clients_of_its_own() -> None:
    places = SessionLimits[object](8)
    assert [places.admit(number, f"192.0.2.{number}", "", "host") for number in range(8)] == [""] * 8
    assert places.admit(8, "192.0.2.8", "", "host") == "the limit of 8 sessions is reached"


def test_who_has_left_takes_no_place_and_nothing_is_kept_of_it() -> None:
    places = SessionLimits[int](2)
    for number in range(100):
        assert places.admit(number, A, "", f"host{number}") == ""
        assert "192.0.2.1 has 1 sessions" in places.admit(-1, A, "", "host")
        places.release(number)
        places.release(number)
    assert len(places) == 0 and not places._count_by_client and not places._count_by_name
