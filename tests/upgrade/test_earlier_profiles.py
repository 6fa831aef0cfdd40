"""The device profile that ``pairvol capture`` of each release has written."""

import re
import tomllib

import pytest

from storage_model.standards.scsi_pages import vpd_page
from target.configuration.schema import write_table
from target.emulator.device_profiles.files import load_device_profile
from tests.upgrade.standalone_samples import Sample

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("release", Sample.PROFILE.list_releases())
def test_captured_profile_has_the_same_replies_and_login_keys(release: str) -> None:
    path = Sample.PROFILE.locate(release)
    stored = tomllib.loads(path.read_text())
    replies = {key: bytes.fromhex(re.sub("#.*", "", text)) for key, text in stored.items() if isinstance(text, str)}

    profile = load_device_profile(str(path), "--emulate")
    assert write_table(profile.login) == stored["login"]
    assert replies == {
        "inquiry": profile.inquiry,
        "capacity": profile.capacity,
        "vpd": b"".join(vpd_page(*each) for each in profile.vpd.items()),
        "mode": replies["mode"][:8] + b"".join(profile.mode.pages.values()),
        "changeable": replies["changeable"][:8] + b"".join(profile.changeable.pages.values()),
        "commands": replies["commands"][:4] + b"".join(each.encode() for each in profile.commands),
    }
    assert profile.mode.device_specific == replies["mode"][3]
