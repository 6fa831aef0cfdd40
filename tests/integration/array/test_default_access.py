"""Without an access rule, lasting data is served only on loopback, to root and the array's own user."""

import urllib.request
from contextlib import closing
from urllib.error import HTTPError

import pytest

from initiator_shim.initiator.session_errors import LoginRefused
from pairvol.testing import start_array
from storage_model.errors import UserError
from target.assembly.config_source import ConfigSource
from target.command_framework.array_options import parse_array_arguments
from tests.support.array_command import ANY, assert_refusal, run
from tests.support.array_process import HOST, reload_by_signal, running_array
from tests.support.cdbs import TEST_UNIT_READY, read_cdb
from tests.support.config_sections import section
from tests.support.management import manage
from tests.support.other_user import OTHER_USER, connecting_as
from tests.support.shims import shim

pytestmark = pytest.mark.sample("none")

EVERYBODY = "--access 'initiator=*'"
MEMORY = section("[[volumes]]", name="scratch", size="1M", memory=True)
FILE = section("[[volumes]]", name="db", size="1M", file="db.img")


def build(options):
    return ConfigSource.from_options(parse_array_arguments(options.split())).build()


async def list_readable(session, luns=(0, 1)):
    for lun in luns:
        for _ in range(2):  # unit attentions
            await session.execute(lun, TEST_UNIT_READY)
    return [lun for lun in luns if (await session.execute(lun, read_cdb(0, 1), b"", 512)).status == 0]


@pytest.mark.sample("one case")
@pytest.mark.parametrize("command", [("serve",), ("config", "check"), ("run",)], ids=" ".join)
def test_file_on_a_network_portal_is_refused_before_it_is_created(tmp_path, command):
    options = ["--portal", "0.0.0.0:0", "--volume", f"1M,file={tmp_path / 'db.img'}"]
    result = run(*options, *["--", "true"] * (command == ("run",)), command=command)
    assert_refusal(result.returncode, result.stdout, result.stderr, ["0.0.0.0:0", "--access initiator=IQN", EVERYBODY])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("portal", ["192.0.2.1:3260", "[::]:3260", "storage.example:3260", "192.0.2.1:3260,2"])
@pytest.mark.parametrize("volume", ["file=a.img,write-protected", "rbd=rbd/disk", "nbd=nbd://127.0.0.1/a", "1M -a {}"])
def test_each_lasting_volume_needs_a_rule_for_each_network_portal(tmp_path, portal, volume):
    options = f"--portal 127.0.0.1:0 --portal {portal} --volume {volume.format(tmp_path).replace('-a', '--state-dir')}"
    with pytest.raises(UserError, match="without an access rule"):
        build(options)
    assert build(f"{options} --access initiator=*").access


@pytest.mark.parametrize("portal", ["127.0.0.2:0", "[::1]:0", "localhost:0"])
def test_loopback_portal_and_memory_volume_need_no_rule(tmp_path, portal):
    assert not build(f"--portal {portal} --volume 1M,file=a.img").access
    assert not build(f"--portal 0.0.0.0:0 --volume 1M,memory --state-dir {tmp_path}").access


@pytest.mark.parametrize("key", ["listen", "peer", "second_peer"])
def test_link_beyond_loopback_needs_certificates_or_the_setting(tmp_path, key):
    def build_link(**keys):
        link = {"listen": "127.0.0.1:1", "peer": "localhost:2", "peer_serial": "30096"} | keys
        text = section("[array]", serial="30095", state_dir="state") + section("[remote_copy]", **link)
        (tmp_path / "a.toml").write_text(text)
        return build(f"--config {tmp_path / 'a.toml'}").remote_copy

    assert build_link()
    with pytest.raises(UserError, match=rf"remote_copy.{key} = '192.0.2.1:3': .*ca_file.*insecure = true"):
        build_link(**{key: "192.0.2.1:3"})
    assert build_link(**{key: "192.0.2.1:3"}, insecure=True)
    assert build_link(**{key: "192.0.2.1:3"}, certificate_file="a", private_key_file="b", ca_file="c")


async def test_file_cannot_be_added_to_an_open_network_portal(tmp_path):
    (config := tmp_path / "a.toml").write_text(MEMORY)
    async with running_array(
        tmp_path, "--config", str(config), "--portal=0.0.0.0:0", "--state-dir", str(tmp_path)
    ) as a:
        with pytest.raises(UserError, match="without an access rule"):
            await manage(tmp_path, "volume add", name="db", size="1M")
        config.write_text(MEMORY + FILE)
        assert "without an access rule" in await reload_by_signal(a)
    with start_array(address="0.0.0.0") as array, pytest.raises(UserError, match="without an access rule"):
        array.add_volume(f"1M,file={tmp_path / 'db.img'}")
    assert not (tmp_path / "db.img").exists()


async def test_file_is_served_to_its_own_user_directly_and_through_a_shim(tmp_path):
    async with running_array(tmp_path, *ANY, "--volume", f"1M,file={tmp_path / 'db.img'}") as array:
        await array.assert_serving()
        async with shim(tmp_path, array.port) as relay:
            with closing(await relay.host()) as session:
                assert await list_readable(session) == [0]


async def test_other_user_is_refused_directly_and_through_a_shim_of_root(tmp_path, require_root):
    async with (
        running_array(tmp_path, *ANY, "--volume", f"1M,file={tmp_path / 'db.img'}") as array,
        shim(tmp_path, array.port) as relay,
    ):
        for log_in in array.connect, relay.host:
            with connecting_as(), pytest.raises(LoginRefused, match="authorization failure"):
                await log_in()
    assert array.log.count(f"not user {OTHER_USER}; add --access") == 2


async def test_other_user_keeps_a_memory_volume_but_sees_no_added_file_or_its_snapshot(tmp_path, require_root):
    (config := tmp_path / "a.toml").write_text(MEMORY)
    async with running_array(tmp_path, "--config", str(config), *ANY, "--state-dir", str(tmp_path)) as array:
        with connecting_as():
            other = await array.connect(HOST, b"\x80other")
        with closing(other), closing(await array.connect(HOST)) as own:
            config.write_text(MEMORY + FILE)
            await manage(tmp_path, "config reload")
            await manage(tmp_path, "snapshot create", name="db", snapshot="old")
            exported = await manage(tmp_path, "snapshot export", name="db", snapshot="old", host=HOST)
            luns = [0, 1, exported["luns"][0]["lun"]]
            assert await list_readable(own, luns) == luns
            assert await list_readable(other, luns) == [0]


async def test_first_host_does_not_give_the_file_to_another_user_that_is_logged_in(tmp_path, require_root):
    (config := tmp_path / "a.toml").write_text(MEMORY + FILE)
    async with running_array(tmp_path, "--config", str(config), *ANY, "--state-dir", str(tmp_path)) as array:
        with connecting_as():
            other = await array.connect(f"{HOST}-of-other-user")
        with closing(other), closing(await array.connect(HOST)):
            assert (await manage(tmp_path, "host add", name=f"{HOST}-new"))["kept_hosts"] == [HOST]


@pytest.mark.parametrize(
    ("options", "is_open"),
    [
        ("--volume 1M", True),
        ("--volume 1M,file={}", False),
        ("--volume 1M,file={} --access initiator=iqn.2026-11.org.example:db", False),
        ("--volume 1M,file={} --access initiator=*", True),
    ],
)
async def test_control_port_is_private_unless_the_data_is_open(tmp_path, require_root, options, is_open):
    arguments = f"{options.format(tmp_path / 'db.img')} --allow-faults --fault-control 127.0.0.1:0".split()
    assert ("can use --fault-control" in run(*ANY, *arguments, command=("config", "check")).stdout) != is_open
    async with running_array(tmp_path, *ANY, *arguments) as array:

        def read_block():
            try:
                with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
                    return response.status
            except HTTPError as error:
                with error:
                    return error.code

        url = f"{array.urls[-1]}/luns/0/blocks/0"
        assert read_block() == 200
        with connecting_as():
            assert read_block() == (200 if is_open else 403)
            if is_open:
                await array.assert_serving()
