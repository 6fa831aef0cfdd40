"""``--login`` and the INQUIRY settings, as the project's initiator and libiscsi see them."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from pairvol.testing import IscsiArray
from target.assembly.config_source import ConfigSource
from target.command_framework.array_options import parse_array_arguments
from tests.support import fast_path_session
from tests.support.client_tools import run_tool
from tests.support.iscsi_driver import TARGET

pytestmark = pytest.mark.sample("none")

SMALL_PDUS = "HeaderDigest=CRC32C MaxBurstLength=4096 MaxRecvDataSegmentLength=1024"


def start(keys: str) -> closing[IscsiArray]:
    arguments = ["--portal", "127.0.0.1:0", "--volume", "1M,vendor=ACME,product=LUN,revision=7"]
    options = parse_array_arguments([*arguments, *(f"--login={key}" for key in keys.split())])
    return closing(IscsiArray(ConfigSource.from_options(options)))


@pytest.mark.sample("all")
async def test_initiator_gets_the_configured_values_and_identity() -> None:
    with start(f"{SMALL_PDUS} DataDigest=CRC32C") as array:
        host, port = array.url.split("/")[2].split(":")
        session = await IscsiSession.connect(host, int(port))
        try:
            result = session.negotiated
            assert result.header_digest and result.data_digest
            assert (result.max_burst_length, result.first_burst_length) == (4096, 4096)
            assert result.target_max_recv_data_segment_length == 1024
            inquiry = await session.execute(0, *build_command("INQUIRY", read=36))
            assert inquiry.data_in[8:] == b"ACME    LUN             7   "
        finally:
            await session.logout()


async def test_fast_path_does_not_accept_a_pdu_above_the_declared_length(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_path_session, "TARGET", replace(TARGET, login=(("MaxRecvDataSegmentLength", "512"),)))
    async with fast_path_session.session(tmp_path / "array") as host:
        host.send(host.writes(0, bytes(512)))
        await host.receive()
        host.send(host.writes(1, bytes(1024)))
        assert await host.closed()
        assert (tmp_path / "array" / "0").read_bytes()[:1536] == bytes(512) + fast_path_session.CONTENT[512:1536]


@pytest.mark.parametrize("keys", [SMALL_PDUS, f"{SMALL_PDUS} ImmediateData=No", "InitialR2T=Yes MaxOutstandingR2T=1"])
async def test_libiscsi_writes_and_reads(keys: str, require_tool: Callable[[str], str]) -> None:
    with start(keys) as array:
        commands = ("-c", "write -P 7 0 512k", "-c", "read -P 7 0 512k")
        output = await run_tool(require_tool("qemu-io"), "-f", "raw", *commands, array.url)
        assert "read 524288/524288" in output and "failed" not in output
