"""The request gate of network volumes. The coroutine path and the callback path must behave alike."""

import asyncio
from typing import Any

import pytest

from storage_model.volume import InStandby, InTransition, MediumFailure
from target.volumes.network_volume import DoneCallback, NetworkVolume, ServerLost


class Gate(NetworkVolume):
    """A network volume whose ``requests`` queue holds the completion callback of each request sent to the server."""

    def __init__(self, *, at_once: bool) -> None:
        super().__init__("disk", "", 4096, 512)
        self.requests: asyncio.Queue[DoneCallback] = asyncio.Queue()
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
        self.requests.put_nowait(done)


@pytest.fixture(params=["coroutine", "callback"])
async def gate(request: pytest.FixtureRequest) -> Gate:
    return Gate(at_once=request.param == "callback")


async def test_no_request_starts_until_a_timed_out_one_has_completed(gate: Gate) -> None:
    gate.timeout_seconds = 0.01
    for _ in range(2):
        with pytest.raises(InTransition):
            await gate.request()
    late = gate.requests.get_nowait()
    assert gate.requests.empty() and not gate.idle.is_set()
    gate.timeout_seconds = None
    waiting = gate.request()
    late("old")
    (await gate.requests.get())("new")
    assert await waiting == "new" and gate.idle.is_set()


async def test_each_request_has_its_own_timeout(gate: Gate) -> None:
    requests = []
    for gate.timeout_seconds in (60.0, 0.2, 0.25):
        requests.append(gate.request())
        await gate.requests.get()
    longest, *others = requests
    for request in others:
        with pytest.raises(InTransition):
            await request
    assert not longest.done()
    longest.cancel()


async def test_request_is_retried_after_a_disconnect_unless_in_standby(gate: Gate) -> None:
    request = gate.request()
    (await gate.requests.get())(ServerLost("gone"))
    assert gate.disconnected.is_set() and gate.is_stalled
    gate.open_gate()
    (await gate.requests.get())(ServerLost("gone again"))
    gate.close_gate(InStandby)
    with pytest.raises(InStandby):
        await request
    assert gate.requests.empty()


async def test_send_error_fails_only_that_request(gate: Gate) -> None:
    gate.refuses = True
    with pytest.raises(MediumFailure):
        await gate.request()
    assert gate.idle.is_set() and not gate.is_stalled
