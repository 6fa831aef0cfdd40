"""CHAP challenges are unpredictable, also after a restart (tgt CVE-2024-45751), and cannot be reflected."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path

import pytest
import pytest_asyncio

from storage_model.standards.iscsi_pdu import LoginResponsePdu, LoginStatus
from tests.robustness.chap_array import CHAP, ChapArray, chap_array
from tests.support.chap_login import USER, response_to

pytestmark = pytest.mark.asyncio(loop_scope="module")

LOGINS = 100
BITS = 128


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ChapArray]:
    async with chap_array(tmp_path_factory.mktemp("array"), CHAP) as array:
        yield array


async def challenges(array: ChapArray) -> list[tuple[str, int]]:
    """Return the CHAP identifier and challenge of ``LOGINS`` consecutive logins."""
    values: list[tuple[str, int]] = []
    for _ in range(LOGINS):
        async with array.challenged() as (_, keys):
            values.append((keys["CHAP_I"], int(keys["CHAP_C"], 16)))
    return values


async def test_challenges_are_random_and_never_repeat(tmp_path: Path) -> None:
    """The array runs twice from the same state. tgt generated the same challenges in each run."""
    runs: list[list[tuple[str, int]]] = []
    for _ in range(2):
        async with chap_array(tmp_path, CHAP) as array:
            runs.append(await challenges(array))
    values = [challenge for run in runs for _, challenge in run]
    assert len(set(values)) == 2 * LOGINS
    assert len({identifier for run in runs for identifier, _ in run}) > LOGINS / 2
    # Each bit is set in about half of the 200 challenges, within seven standard deviations.
    for bit in range(BITS):
        ones = sum(challenge >> bit & 1 for challenge in values)
        assert abs(ones - LOGINS) < 50, f"bit {bit} was set {ones} times of {2 * LOGINS}"
    # Consecutive challenges do not differ by a constant, as those from a counter or a clock would.
    assert len({second - first for first, second in pairwise(values)}) == 2 * LOGINS - 1


async def test_connections_at_the_same_time_get_different_challenges(array: ChapArray) -> None:
    async with AsyncExitStack() as stack:
        values = [(await stack.enter_async_context(array.challenged()))[1]["CHAP_C"] for _ in range(10)]
        assert len(set(values)) == 10


async def test_replayed_chap_response_fails_authentication(array: ChapArray) -> None:
    async with array.challenged() as (initiator, keys):
        proof = {"CHAP_N": USER, "CHAP_R": response_to(keys)}
        array.send_keys(initiator, proof)
        assert (await initiator.expect(LoginResponsePdu)).status == LoginStatus.SUCCESS
    async with array.challenged() as (initiator, _):
        array.send_keys(initiator, proof)
        assert (await initiator.expect(LoginResponsePdu)).status == LoginStatus.AUTHENTICATION_FAILURE


async def test_a_reflected_challenge_is_refused(array: ChapArray) -> None:
    """RFC 7143 §9.2.1: the target must not answer its own challenge, from this connection or another."""
    async with array.challenged() as (_, theirs):
        for own in (True, False):
            async with array.challenged() as (initiator, keys):
                reflected = keys["CHAP_C"] if own else theirs["CHAP_C"]
                proof = {"CHAP_N": USER, "CHAP_R": response_to(keys), "CHAP_I": "1", "CHAP_C": reflected}
                array.send_keys(initiator, proof)
                response = await initiator.expect(LoginResponsePdu)
                assert (response.status, response.data) == (LoginStatus.AUTHENTICATION_FAILURE, b"")
                await initiator.hung_up()
    await array.log_in_and_out()
