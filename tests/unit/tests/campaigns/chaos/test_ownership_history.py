"""The ownership checker: it accepts a history only if at most one host owns the quorum disk at any time."""

import pytest

from tests.campaigns.chaos.soak.ownership_history import Answer, OwnershipHistory, Request, TooUncertain

RESERVE = Request.RESERVE
RELEASE = Request.RELEASE
WRITE = Request.WRITE
FAILOVER = Request.FAILOVER
DONE = Answer.DONE
REFUSED = Answer.REFUSED
UNKNOWN = Answer.UNKNOWN


class SequentialHistory(OwnershipHistory):
    """A history that records a sequential request per call. Use ``begin`` and ``end`` for overlapping requests."""

    def __call__(self, client: str, request: Request, answer: Answer = DONE) -> str:
        return self.end(self.begin(request, client), request, client, answer)


@pytest.fixture
def armed() -> SequentialHistory:
    history = SequentialHistory()
    assert history("berlin", FAILOVER) == ""
    return history


def test_race_with_one_winner_is_accepted(armed: SequentialHistory) -> None:
    a = armed.begin(RESERVE, "a")
    b = armed.begin(RESERVE, "b")
    assert armed.end(b, RESERVE, "b", REFUSED) == ""
    assert armed.end(a, RESERVE, "a", DONE) == ""
    assert armed("a", WRITE) == armed("a", RESERVE) == ""
    assert armed.settle("a") == ""


def test_race_with_two_winners_is_rejected(armed: SequentialHistory) -> None:
    a = armed.begin(RESERVE, "a")
    b = armed.begin(RESERVE, "b")
    assert armed.end(b, RESERVE, "b", DONE) == ""
    assert "a: RESERVE answered DONE, but: owner b" in armed.end(a, RESERVE, "a", DONE)


def test_reserve_that_wins_an_unarmed_pair_is_rejected() -> None:
    assert "owner None, not armed" in SequentialHistory()("a", RESERVE)


def test_a_release_or_an_expired_defence_lets_another_host_win(armed: SequentialHistory) -> None:
    assert armed("a", RESERVE) == armed("a", RELEASE) == armed("b", RESERVE) == ""
    armed.allow_arming()
    assert armed("a", RESERVE) == ""
    assert armed("b", RELEASE) == "", "GOOD, and no effect"
    assert armed("b", RESERVE) != ""


def test_failover_in_flight_takes_effect_only_once(armed: SequentialHistory) -> None:
    failover = armed.begin(FAILOVER, "berlin")
    assert armed("a", RESERVE) == armed("b", RESERVE) == ""
    assert armed("a", RESERVE) != ""
    assert armed.end(failover, FAILOVER, "berlin", UNKNOWN) == ""


def test_a_request_without_an_answer_may_take_effect_later(armed: SequentialHistory) -> None:
    assert armed("a", RESERVE, UNKNOWN) == ""
    assert armed("b", RESERVE, REFUSED) == ""
    assert armed("b", WRITE) == "", "there is no owner yet"
    assert armed.settle("a") == ""
    assert armed("a", RESERVE) == "", "no withdrawal is pending any more"
    assert "owner a" in armed("b", WRITE)


def test_refused_reserve_may_be_withdrawn_later() -> None:
    """After RESERVATION CONFLICT, the shim retries a failed withdrawal until the host sends its next RESERVE."""
    history = SequentialHistory()
    assert history("berlin", FAILOVER) == history("a", RESERVE) == history("a", RESERVE, REFUSED) == ""
    assert history.settle("a") == ""
    assert history("b", RESERVE) == "", "the withdrawal took effect before this RESERVE"
    assert history("berlin", FAILOVER) == history("a", RESERVE) == ""
    assert history("b", RESERVE) != "", "the withdrawal takes effect only once"


def test_successful_write_by_a_non_owner_is_rejected(armed: SequentialHistory) -> None:
    assert armed("a", RESERVE) == ""
    assert armed("b", WRITE, REFUSED) == ""
    assert "b: WRITE answered DONE, but: owner a" in armed("b", WRITE)


def test_pair_that_may_be_arming_allows_one_winner(armed: SequentialHistory) -> None:
    """A pair that is released during a copy is briefly in PAIR before it goes to PSUS."""
    assert armed("a", RESERVE) == armed("a", RELEASE) == armed.settle(None) == ""
    assert armed("b", RESERVE) == ""
    assert armed("a", RESERVE) != ""


@pytest.mark.parametrize("owner", [None, "b"])
def test_final_owner_that_contradicts_the_history_is_rejected(armed: SequentialHistory, owner: str | None) -> None:
    assert armed("a", RESERVE) == ""
    assert f"the arrays say that {owner or 'nobody'} is the owner" in armed.settle(owner)


def test_checking_stops_after_the_first_violation(armed: SequentialHistory) -> None:
    """The unexplained request would stay in flight, and each further response would double the state space."""
    assert armed("a", RESERVE) == ""
    assert armed("b", RESERVE) != ""
    for _ in range(100):
        for client in ("a", "b", "c"):
            assert armed(client, RESERVE) == armed(client, RESERVE, UNKNOWN) == ""
    assert armed.settle("nobody we know") == ""


@pytest.mark.slow
def test_too_many_possible_states_raise_too_uncertain(armed: SequentialHistory) -> None:
    for number in range(20):
        armed.begin(RESERVE, f"host-{number}")
    with pytest.raises(TooUncertain, match="more than 50000 states"):
        armed("berlin", FAILOVER)


def test_timeouts_of_the_hosts_do_not_multiply_the_states(armed: SequentialHistory) -> None:
    for _ in range(10):
        for client in "abc":
            assert armed(client, RESERVE, UNKNOWN) == armed(client, RESERVE, REFUSED) == ""
    assert armed("a", RESERVE) == armed("b", RESERVE) == armed("c", RESERVE) == ""
    assert armed.settle("c") == armed("c", RESERVE) == ""
    assert "a: RESERVE answered DONE, but: owner c" in armed("a", RESERVE)


def test_each_reserve_without_an_answer_is_withdrawn_only_once(armed: SequentialHistory) -> None:
    for _ in range(5):
        assert armed("a", RESERVE, UNKNOWN) == ""
    for _ in range(5):
        assert armed("a", RESERVE) == armed("b", RESERVE) == armed("berlin", FAILOVER) == ""
    assert armed("a", RESERVE) == ""
    assert armed("b", RESERVE) != ""
