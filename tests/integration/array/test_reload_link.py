"""A reload that adds the replication link, or changes its address and its certificates."""

import re
import socket
from pathlib import Path

import pytest

from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import SERIALS, HandWrittenSites
from tests.support.link_certificates import Authority
from tests.support.operated_array import BLOCK
from tests.support.pair_reload import reload

pytestmark = pytest.mark.sample("none")

MISMATCH = "could not reconnect after an interruption"


async def test_reload_adds_the_link_and_then_replaces_the_contents_of_its_certificates(tmp_path: Path) -> None:
    arrays = HandWrittenSites(tmp_path, (PairSpec("data"),))
    a = arrays.a
    b = arrays.b

    def issue_certificates() -> list[str]:
        """Write the files of a new CA over those of the previous one, and return each array's settings."""
        authority = Authority(tmp_path)
        return [authority.issue(site, SERIALS[site]).toml() for site in "ab"]

    complete = {
        array: array.config.read_text().replace("[remote_copy]\n", f"[remote_copy]\n{settings}")
        for array, settings in zip((a, b), issue_certificates(), strict=True)
    }
    try:
        await arrays.cable.listen(arrays._cable_port or 0)
        for array, text in complete.items():
            array.config.write_text(re.sub(r"(?ms)^(\[remote_copy]|\[\[pairs]]).*?(?=^\[|\Z)", "", text))
            await array.start()
            array.config.write_text(text)
        assert arrays.cable.target is not None
        with socket.create_server(arrays.cable.target):
            assert "not reloaded (the old one remains in effect): link address" in await reload(b)
        assert "configuration reloaded" in await reload(a)
        assert (await a.write(0, 1, b"a" * BLOCK)).status == 0, "a served volume does not wait for the first contact"
        assert "configuration reloaded" in await reload(b)
        await arrays.linked()
        await a.control(0, PairOut.CREATE)
        await arrays.mirroring()

        issue_certificates()
        assert "not reloaded" in await reload(b, '[[volumes]]\nname = "bad"\nfile = "/missing/bad"\nsize = "1MiB"\n')
        assert "configuration reloaded" in await reload(a)
        await wait_until(lambda: MISMATCH in a.log and MISMATCH in b.log, what="the mismatch in both logs")
        assert "configuration reloaded" in await reload(b)
        await wait_until(lambda: all("match again" in array.log for array in (a, b)), what="the end of the mismatch")
        assert (await a.status(0)).state is PairState.PAIR and "is down" not in a.log + b.log
        await b.kill()
        await b.start()
        await arrays.linked()
        assert "Traceback" not in a.log + b.log
    finally:
        await arrays.stop()
