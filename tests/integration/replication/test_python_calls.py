"""The number of Python calls that both arrays of an active/active pair make for one operation, with TLS on the link.

CPU time is nearly proportional to this number, which does not depend on the machine. A change that adds a layer to the
mirrored path fails here. To see the calls, run the test with ``-s``.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from types import FrameType

import pytest

from initiator_shim.config import parse_unit_url
from storage_model.process.loop_thread import LoopThread
from storage_model.standards.iscsi_pdu import DataInPdu, NopInPdu, NopOutPdu, Pdu, ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_task import ScsiStatus
from target.api.commands.volumes import VolumeAddRequest
from target.emulator.control import testbed as control
from target.runtime import loop_handoff
from target.testing import array, sites
from tests.support.cdbs import SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

DEPTH = 32
SAMPLES = 60
_BLOCKS = 8
_EVENT_LOOP_MODULES = ("asyncio.", "target.runtime.lean_loop")
"""Their calls are not counted, because on a busy machine more timers expire during each sample."""
_WRITES = [
    ScsiCommandPdu(
        write=True, expected_data_transfer_length=4096, cdb=write_cdb(index * 1024, _BLOCKS), data=bytes(4096)
    )
    for index in range(DEPTH)
]
_READS = [
    ScsiCommandPdu(read=True, expected_data_transfer_length=4096, cdb=read_cdb(index * 1024, _BLOCKS))
    for index in range(DEPTH)
]
_FLUSH = ScsiCommandPdu(cdb=SYNCHRONIZE_CACHE.ljust(16, b"\0"))


class ProfiledPair(sites.ActiveActivePair):
    """An active/active pair with TLS. ``calls`` lists the Python functions that the event loops of both arrays call."""

    def __init__(self, directory: Path, write_cache: str) -> None:
        self.calls: list[str] = []
        self.write_cache = write_cache
        super().__init__(directory)

    def _add_volume(self, request: VolumeAddRequest) -> None:
        super()._add_volume(replace(request, tuning={"write_cache": self.write_cache}))

    def start_counting(self) -> None:
        def count(frame: FrameType, event: str, _: object) -> None:
            if event == "call" and not frame.f_globals.get("__name__", "").startswith(_EVENT_LOOP_MODULES):
                self.calls.append(frame.f_code.co_qualname)

        for site in (self.a, self.b):
            site.thread.call(partial(sys.setprofile, count))


@pytest.fixture(scope="module", params=["off", "on"], ids=["durable", "cached"])
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProfiledPair]:
    with pytest.MonkeyPatch.context() as patch:
        # As in the daemon, but without busy polling, and without a handoff when another thread holds the GIL.
        patch.setattr(array, "LoopThread", partial(LoopThread, new_event_loop=loop_handoff.HandoffLoop))
        patch.setattr(array, "Testbed", lambda records, trace: control.Testbed(records=False, trace=trace))
        patch.setattr(loop_handoff, "HANDOFF_AFTER_SECONDS", 1.0)
        with closing(ProfiledPair(tmp_path_factory.mktemp("sites"), request.param)) as pair:
            pair.start_counting()
            yield pair


async def receive_response(host: RawInitiator) -> Pdu:
    """Return the next PDU that is not a ping. The S-VOL's array pings a host whose write has waited for a heartbeat."""
    while isinstance(pdu := await host.receive(), NopInPdu):
        reply = NopOutPdu(immediate=True, lun=pdu.lun, ttt=pdu.ttt, cmd_sn=host.cmd_sn)
        host.send_bytes(b"".join(encode_pdu(reply, False, False)))
    return pdu


async def execute(host: RawInitiator, commands: list[ScsiCommandPdu]) -> list[Pdu]:
    """Send ``commands`` in one TCP segment, and return the responses of those that fail."""
    pdus = []
    for command in commands:
        pdus += encode_pdu(replace(command, itt=host.cmd_sn, cmd_sn=host.cmd_sn), False, False)
        host.cmd_sn += 1
    host.send_bytes(b"".join(pdus))
    responses = [await receive_response(host) for _ in commands]
    return [
        each
        for each in responses
        if not isinstance(each, DataInPdu | ScsiResponsePdu) or each.status != ScsiStatus.GOOD
    ]


@pytest.mark.parametrize(
    ("site", "steps", "limits"),
    [
        pytest.param("a", [_WRITES], {"off": 14, "on": 12}, id="write at the P-VOL"),
        pytest.param("b", [_WRITES], {"off": 22, "on": 18}, id="write at the S-VOL"),
        pytest.param("a", [_READS], {"off": 10, "on": 10}, id="read at the P-VOL"),
        pytest.param("a", [_WRITES[:1], [_FLUSH]], {"off": 330, "on": 440}, id="write and flush at depth 1"),
    ],
)
async def test_operation_stays_within_its_limit(
    pair: ProfiledPair, site: str, steps: list[list[ScsiCommandPdu]], limits: dict[str, int]
) -> None:
    url = parse_unit_url(getattr(pair, site).url, "")
    async with RawInitiator.connection(url.address) as host:
        await host.log_in(url.target_name or "", ImmediateData="Yes", MaxRecvDataSegmentLength="65536")
        while await execute(host, _WRITES):  # unit attentions
            pass
        samples = []
        for _ in range(SAMPLES):
            before = len(pair.calls)
            for commands in steps:
                assert await execute(host, commands) == []
            samples.append(Counter(pair.calls[before:]))
    # Timers and the order in which threads wake add calls, on a busy machine to most samples, but not always the same
    # ones. So take a low percentile for each function. The minimum would miss work that ends after a response.
    calls = Counter({name: sorted(each[name] for each in samples)[SAMPLES // 6] for name in set(chain(*samples))})
    per_operation = calls.total() / len(steps[0])
    print(per_operation, "calls:", +calls)
    assert per_operation <= limits[pair.write_cache]
