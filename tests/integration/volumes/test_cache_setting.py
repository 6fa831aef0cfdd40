"""The sources of a volume's write cache setting: its own, and the default of the environment, as in the container."""

import re

import pytest

from storage_model.errors import UserError
from target.assembly.config_source import ConfigSource
from target.testing.harness.processes import ROOT


def list_settings(**source):
    config = ConfigSource(volumes=("1M", "1M,write-cache=on", "1M,write-cache=off"), **source).prepare()
    return [each.tuning_in_force.write_cache for each in config.volumes]


def test_volume_has_no_setting_by_default():
    assert list_settings() == [None, "on", "off"]


@pytest.mark.parametrize("has_state_dir", [False, True])
def test_container_turns_the_cache_off_unless_a_volume_turns_it_on(monkeypatch, tmp_path, has_state_dir):
    text = (ROOT / "scripts/service/Containerfile").read_text()
    monkeypatch.setenv(*re.search(r"^ENV (PAIRVOL_WRITE_CACHE)=(\w+)$", text, re.MULTILINE).groups())
    assert list_settings(state_dir=str(tmp_path) if has_state_dir else None) == ["off", "on", "off"]


def test_unknown_default_is_refused(monkeypatch):
    monkeypatch.setenv("PAIRVOL_WRITE_CACHE", "false")
    with pytest.raises(UserError, match="PAIRVOL_WRITE_CACHE: 'false' is not a cache setting"):
        list_settings()
