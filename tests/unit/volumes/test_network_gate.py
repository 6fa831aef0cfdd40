"""Requests to a server that answers when the test says so: with a coroutine and without, they fare alike."""

import asyncio
from typing import Any

import pytest

from storage_model.volume import InStandby, InTransition, MediumFailure
from target.volumes.network_volume import DoneCallback, NetworkVolume, ServerLost


class Gate(NetworkVolume):
    """``asked`` has what answers each request that has reached the server."""

    def __init__(self, *, at_once: bool) -> None:
        super().__init__("disk", "", 4096, 512)
        self.asked: asyncio.Queue[DoneCallback] = asyncio.Queue()
        self.refuses = False
        self._at_once = at_once
        self.open_gate()

    def request(self) -> "asyncio.Future[Any]":
        answer: asyncio.Future[Any] = asyncio.Future()

        def done(result: Any) -> None:
            (answer.set_exception if isinstance(result, Exception) else answer.set_result)(result)

        if self._at_once and self._try_request(self._begin, done):
            assert not answer.done()
            return answer
        return asyncio.create_task(self._request(self._begin))

    def _begin(self, done: DoneCallback) -> None:
        if self.refuses:
            raise MediumFailure("EINVAL")
        self.asked.put_nowait(done)


@pytest.fixture(params=["coroutine", "callback"])
async def gate(request: pytest.FixtureRequest) -> Gate:
    return Gate(at_once=request.param == "callback")


async def test_nothing_begins_before_what_was_given_up_has_ended(gate: Gate) -> None:
    gate.timeout_seconds = 0.01
    for _ in range(2):
        with pytest.raises(InTransition):
            await gate.request()
    late = gate.asked.get_nowait()
    assert gate.asked.empty() and not gate.idle.is_set()
    gate.timeout_seconds = None
    waiting = gate.request()
    late("old")
    (await gate.asked.get())("new")
    assert await waiting == "new" and gate.idle.is_set()


async def test_each_request_is_given_up_at_its_own_time(gate: Gate) -> None:
    requests = []
    for gate.timeout_seconds in (60.0, 0.2, 0.25):
        requests.append(gate.request())
        await gate.asked.get()
    patient, *others = requests
    for request in others:
        with pytest.raises(InTransition):
            await request
    assert not patient.done()
    patient.cancel()


async def test_what_the_server_was_lost_over_is_made_again_unless_another_gateway_serves(gate: Gate) -> None:
    request = gate.request()
    (await gate.asked.get())(ServerLost("gone"))
    assert gate.disconnected.is_set() and gate.is_stalled
    gate.open_gate()
    (await gate.asked.get())(ServerLost("gone again"))
    gate.close_gate(InStandby)
    with pytest.raises(InStandby):
        await request
    assert gate.asked.empty()


async def test_a_request_that_cannot_be_sent_fails_alone(gate: Gate) -> None:
    gate.refuses = True
    with pytest.raises(MediumFailure):
        await gate.request()
    assert gate.idle.is_set() and not gate.is_stalled
