"""A link on loopback without TLS admits only the users that may run the peer."""

import sys

import pytest

from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest
from tests.support.other_user import OTHER_USER

GIVE_SOCKETS_AWAY = f"""
import os, runpy, socket, sys
create = socket.socket.__init__
def create_for_other_user(self, *arguments, **options):
    create(self, *arguments, **options)
    os.fchown(self.fileno(), {OTHER_USER}, {OTHER_USER})
socket.socket.__init__ = create_for_other_user
sys.argv[0] = "pairvol"
runpy.run_module("target", run_name="__main__")
"""


@pytest.mark.parametrize(("stranger", "checker"), ["ab", "ba"], ids=["connecting", "listening"])
async def test_peer_of_another_user_needs_its_setting(tmp_path, require_root, stranger, checker):
    links = {site: f"127.0.0.1:{free_port()}" for site in "ab"}
    arrays = {
        site: ArrayUnderTest(site, tmp_path, [PairSpec("data")], links[site], links[peer])
        for site, peer in ("ab", "ba")
    }
    arrays[stranger].installed_command = sys.executable, "-c", GIVE_SOCKETS_AWAY, "serve"
    array = arrays[checker]
    setting = f"peer_uid = {OTHER_USER}"

    try:
        for each in arrays.values():
            each.has_operator = False
            await each.start()
        await wait_until(lambda: f"set {setting} in [remote_copy]" in array.log, within=30, what="the refusal")
        assert " is up" not in array.log

        await array.stop()
        array.config.write_text(array.config.read_text().replace("[remote_copy]\n", f"[remote_copy]\n{setting}\n"))
        await array.start()
        await wait_until(lambda: " is up" in array.log, within=30, what="the link")
    finally:
        for each in arrays.values():
            await each.stop()
