"""``config check`` names the settings whose meaning the conversion of an earlier state directory changes."""

import pytest

from target.cli import check
from tests.support.configuration import parse_config

CONFIG = """
[array]
serial = "30095"
state_dir = "{state}"
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:1"
peer_serial = "30096"
{link}
[[volumes]]
name = "db"
size = "1M"
{volume}
"""


@pytest.mark.parametrize(
    ("state_format", "link", "volume", "expected"),
    [
        (10, "", "", "peer_uid"),
        (10, "peer_uid = 1000", "", None),
        (10, "insecure = true", 'write_cache = "on"', "volume db: its write cache is on"),
        (11, "", 'write_cache = "on"', None),
    ],
)
async def test_warning_appears_only_before_the_conversion(
    tmp_path, monkeypatch, caplog, state_format, link, volume, expected
):
    monkeypatch.setattr(check, "find_format", lambda state_dir: state_format)
    await check.check_start(parse_config(CONFIG.format(state=tmp_path, link=link, volume=volume), "f.toml"), None)
    assert [expected in message for message in caplog.messages] == [True] * (expected is not None)
