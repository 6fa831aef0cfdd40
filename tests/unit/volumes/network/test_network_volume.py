"""Network volumes (NBD and Ceph RBD): extents, configuration, and the request gate on both of its paths."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import UserError
from storage_model.volume import InStandby, InTransition, MediumFailure
from target.configuration.options import parse_volume_option
from target.volumes.network.network_volume import DoneCallback, NetworkVolume, ServerLost, build_extents
from target.volumes.system_modules import import_system_module
from tests.support.configuration import parse_config


@given(st.lists(st.tuples(st.integers(0, 70), st.integers(1, 20))))
def test_a_block_is_a_hole_only_if_no_byte_of_it_has_data(mapped: list[tuple[int, int]]) -> None:
    blocks = [
        (at, each.is_mapped)
        for each in build_extents(8, 56, mapped, 4)
        for at in range(each.offset_bytes, each.offset_bytes + each.length_bytes, 4)
    ]
    assert blocks == [
        (at, any(first < at + 4 and at < first + length for first, length in mapped)) for at in range(8, 56, 4)
    ]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ("rbd=disk", "rbd must be POOL/IMAGE"),
        ("rbd=rbd/disk@monday", "rbd must be POOL/IMAGE"),
        ("nbd=/run/socket", "nbd must be a URI such as nbd://"),
        ("1G,rbd=rbd/disk", "omit the size"),
        ("rbd=rbd/disk,encrypted", "cannot be encrypted"),
        ("nbd=nbd://host,full", "cannot be fully provisioned"),
        ("rbd=rbd/disk,file=disk.img", "set only one of file, memory, rbd and nbd"),
        ("1G,ceph-user=iscsi", "require rbd="),
    ],
)
def test_invalid_network_volume_options_are_rejected(options: str, line: str) -> None:
    with pytest.raises(UserError, match=line):
        parse_volume_option(options, 0)


def test_network_volume_gets_no_file_in_the_state_directory() -> None:
    text = (
        '[array]\niqn = "iqn.2026-11.org.example:a"\nstate_dir = "state"\n[[volumes]]\nname = "disk"\nrbd = "rbd/disk"'
    )
    (volume,) = parse_config(text, "array.toml").volumes
    assert (volume.file, volume.remote_url) == (None, "rbd:rbd/disk")


def test_a_missing_binding_names_its_installation() -> None:
    with pytest.raises(UserError, match=r"disk: No module named 'no_binding'; .* scripts/install --with nbd"):
        import_system_module("no_binding", "disk", "nbd")


class Gate(NetworkVolume):
    """A network volume whose ``requests`` queue holds the completion callback of each request sent to the server."""

    read = write = unmap = flush = close = None

    def __init__(self, *, at_once: bool) -> None:
        super().__init__("disk", "", 4096, 512)
        self.requests: asyncio.Queue[DoneCallback] = asyncio.Queue()
        self.refuses = False
        self._at_once = at_once
        self.open_gate()

    def request(self) -> asyncio.Future[Any]:
        answer: asyncio.Future[Any] = asyncio.Future()

        def done(result: Any) -> None:
            (answer.set_exception if isinstance(result, Exception) else answer.set_result)(result)

        if self._at_once and self._try_request(self.io_counters.writes, self._begin, done):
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
