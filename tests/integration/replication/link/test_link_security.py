"""The replication link with TLS: a pair mirrors, and both arrays report a wrong certificate."""

from pathlib import Path

import pytest

from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import StatusFlag
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import SERIALS, ArrayUnderTest
from tests.support.link_certificates import Authority

PAIR = PairSpec("data", fence="never")


def secured(site: str, directory: Path, port: int, section: str) -> ArrayUnderTest:
    """Return an array with ``section`` added to [remote_copy]. Array A connects to ``port`` and array B listens."""
    addresses = (f"127.0.0.1:{port}", "127.0.0.1:1")
    listen, peer = addresses if site == "b" else (f"127.0.0.1:{free_port()}", addresses[0])
    array = ArrayUnderTest(site, directory, [PAIR], listen, peer)
    array.config.write_text(array.config.read_text().replace("[remote_copy]\n", "[remote_copy]\n" + section))
    return array


@pytest.mark.slow
async def test_pair_mirrors_over_a_secured_link(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    port = free_port()
    sections = {site: authority.issue(site, SERIALS[site]).toml() for site in "ab"}
    a, b = (secured(site, tmp_path, port, sections[site]) for site in "ab")
    try:
        await b.start()
        await a.start()
        await a.until_linked()
        await a.control(0, PairOut.CREATE)
        await a.until(0, PairState.PAIR)
        data = bytes(range(256)) * 256
        assert (await a.write(0, 8, data)).status == 0
        assert a.file("data") == b.file("data") and data in b.file("data")
        await b.kill()  # the link must reconnect automatically
        await wait_until(lambda: "is down" in a.log, what="the link down")
        await b.start()
        await a.until_linked()
        for array in (a, b):
            assert "Traceback" not in array.log and "can impersonate the peer" not in array.log
    finally:
        await a.stop()
        await b.stop()


async def test_certificate_mismatch_is_reported_by_both_arrays(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    port = free_port()
    a = secured("a", tmp_path, port, authority.issue("a", "30094").toml())
    a.config.write_text(a.config.read_text().replace(f'serial = "{SERIALS["a"]}"', 'serial = "30094"'))
    b = secured("b", tmp_path, port, authority.issue("b", SERIALS["b"]).toml())
    reason = "the certificate at the other end is for urn:pairvol:array:30094, not for urn:pairvol:array:30095"
    try:
        await b.start()
        await a.start()
        await wait_until(
            lambda: f"link to array 30095 refused: {reason}" in b.log, what="the reason at the array that listens"
        )
        refused = f"link to array 30096 refused: the peer refuses the link: {reason}"
        await wait_until(lambda: refused in a.log, what="the reason at the array that dials")
        for array in (a, b):
            assert StatusFlag.LINK_UP not in (await array.status(0)).flags
            assert array.log.count("refused: ") == 1 and "Traceback" not in array.log
            assert reason in (await cli(array.port, "status"))[1]
        assert reason in (await cli(a.port, "cci", "paircreate", "data"))[2]
    finally:
        await a.stop()
        await b.stop()
