"""An array that has had an access rule stays closed when its last rule is removed."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import LoginRefused
from target.iscsi.access import NOBODY
from target.testing.harness.processes import ProcessFailed
from target.testing.harness.waiting import wait_until
from tests.support.array_process import HOST, ArrayProcess, reload_by_signal, running_array
from tests.support.array_reload import ARRAY, VOLUME
from tests.support.management import manage

pytestmark = pytest.mark.sample("none")

NO_RULES = ARRAY + VOLUME.format(0, 1)
HOST_RULE = f'[[access]]\ninitiator = "{HOST}"\n'
NEW_RECORD = "secrets/.site.json.new"
ADVICE = "the last rule was removed, so no initiator can log in; add a rule"


def write_config(directory: Path, rules: str = "") -> str:
    path = directory / "array.toml"
    path.write_text(NO_RULES + rules)
    return str(path)


def serve(directory: Path, *options: str, rules: str = "") -> AbstractAsyncContextManager[ArrayProcess]:
    return running_array(directory, "--config", write_config(directory, rules), "--state-dir", str(directory), *options)


async def assert_closed(array: ArrayProcess) -> None:
    for name in (HOST, NOBODY, "iqn.2026-11.org.example:stranger"):
        with pytest.raises(LoginRefused, match="authorization failure"):
            await array.connect(name)
    await wait_until(lambda: ADVICE in array.log, what="the advice in the log")


async def test_array_stays_closed_after_a_reload_and_a_restart_until_a_rule_admits_everyone(tmp_path: Path) -> None:
    async with serve(tmp_path) as array:
        await array.assert_serving()
        write_config(tmp_path, HOST_RULE)
        await manage(tmp_path, "config reload")
        write_config(tmp_path)
        changes = (await manage(tmp_path, "config reload"))["changes"]
        await assert_closed(array)
        assert changes == [f"access rule for {HOST}: removed", "access rules: none is left, so no initiator can log in"]
    async with serve(tmp_path) as array:
        await assert_closed(array)
        write_config(tmp_path, '[[access]]\ninitiator = "*"\n')
        assert (await manage(tmp_path, "config reload"))["changes"] == ["access rule for *: added"]
        await array.assert_serving()


async def test_restart_without_the_access_option_keeps_the_array_closed_until_a_host_is_added(tmp_path: Path) -> None:
    async with serve(tmp_path, "--access", f"initiator={HOST}"):
        pass
    async with serve(tmp_path) as array:
        await assert_closed(array)
        await manage(tmp_path, "host add", name=HOST, volumes=["v0"], chap=False)
        await (await array.connect()).logout()


async def test_array_without_a_state_directory_stays_closed_after_a_reload(tmp_path: Path) -> None:
    async with running_array(tmp_path, "--config", write_config(tmp_path, HOST_RULE)) as array:
        write_config(tmp_path)
        assert "configuration reloaded" in await reload_by_signal(array)
        await assert_closed(array)


async def test_reload_refuses_a_first_rule_until_it_can_be_recorded(tmp_path: Path) -> None:
    async with serve(tmp_path) as array:
        (tmp_path / NEW_RECORD).mkdir(parents=True)
        write_config(tmp_path, HOST_RULE)
        assert "not reloaded" in await reload_by_signal(array)
        (tmp_path / NEW_RECORD).rmdir()
        await manage(tmp_path, "config reload")
    async with serve(tmp_path) as array:
        await assert_closed(array)


async def test_array_does_not_start_with_a_first_rule_that_it_cannot_record(tmp_path: Path) -> None:
    (tmp_path / NEW_RECORD).mkdir(parents=True)
    with pytest.raises(ProcessFailed, match=r"site\.json"):
        async with serve(tmp_path, rules=HOST_RULE):
            pass


async def test_rule_that_never_took_effect_leaves_the_array_open(tmp_path: Path) -> None:
    async with serve(tmp_path) as array:
        write_config(tmp_path, f'{HOST_RULE}chap_user = "u"\nchap_secret_file = "nowhere"\n')
        assert "not reloaded" in await reload_by_signal(array)
        write_config(tmp_path)
        assert "configuration reloaded" in await reload_by_signal(array)
        await array.assert_serving()
