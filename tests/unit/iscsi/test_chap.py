"""CHAP challenges: each is unique and is remembered for as long as its login lasts."""

import pytest

from storage_model.errors import RemoteProtocolError
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_codes import LoginStatus
from target.iscsi.chap import MAX_RECENT_CHALLENGES, Challenges, ChapAccount, TargetChap
from tests.support.chap_login import counting_bytes


def test_duplicate_challenge_is_regenerated() -> None:
    draws = iter([b"one", b"one", b"two"])
    challenges = Challenges(lambda length: next(draws))
    assert (challenges.issue(3), challenges.issue(3)) == (b"one", b"two")


def test_repeating_random_source_is_a_target_error() -> None:
    challenges = Challenges(bytes)
    challenges.issue(16)
    with pytest.raises(RemoteProtocolError, match="random source repeats") as raised:
        challenges.issue(16)
    assert raised.value.reason == LoginStatus.TARGET_ERROR


def test_short_random_value_is_an_error() -> None:
    with pytest.raises(RemoteProtocolError, match="random source"):
        Challenges(lambda length: b"x").issue(16)


def test_outstanding_challenge_is_never_evicted() -> None:
    challenges = Challenges(counting_bytes())
    first = challenges.issue(16)
    others = [challenges.issue(16) for _ in range(MAX_RECENT_CHALLENGES + 10)]
    assert challenges.was_issued(first)
    challenges.release(first)
    assert not challenges.was_issued(first) and challenges.was_issued(others[-1])


def test_challenge_history_is_bounded() -> None:
    challenges = Challenges(counting_bytes())
    for _ in range(3 * MAX_RECENT_CHALLENGES):
        challenges.release(challenges.issue(16))
    assert (len(challenges._outstanding), len(challenges._recent)) == (0, MAX_RECENT_CHALLENGES)


def test_closing_a_login_releases_its_challenge() -> None:
    challenges = Challenges(counting_bytes())
    chap = TargetChap(ChapAccount("joe", Secret(b"correct horse")), None, challenges)
    chap.receive({"CHAP_A": "5"})
    assert len(challenges._outstanding) == 1
    chap.close()
    chap.close()
    assert not challenges._outstanding
