"""The stored and sent forms of a volume's tuning."""

import pytest

from storage_model.errors import UserError
from target.catalog.settings import VolumeSettings
from target.catalog.tuning import Tuning, list_options


def test_settings_whose_tuning_was_reset_have_no_key_for_it() -> None:
    tuning = Tuning(copy_rate=0).with_options({"copy_rate": "default"})
    assert VolumeSettings(0, 512, tuning=tuning).encode() == '{"lun":0,"size_bytes":512}'


@pytest.mark.parametrize("document", [{"copy_rate": 1}, {"copy_rate": -1}, {"verify_every": -1}, {"copy_priority": ""}])
def test_received_value_that_no_command_accepts_is_rejected(document: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="malformed tuning"):
        Tuning.from_json(document)


def test_unknown_setting_is_ignored_in_a_manifest_but_refused_in_a_request() -> None:
    assert Tuning.from_json({"colour": "red"}) == Tuning()
    with pytest.raises(UserError, match="'colour' is not a known setting"):
        Tuning().with_options({"colour": "red"})


@pytest.mark.parametrize("name", list_options())
def test_setting_is_unset_by_default(name: str) -> None:
    assert getattr(Tuning(), name) is None
