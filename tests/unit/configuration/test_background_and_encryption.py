"""Settings for the rate of SANITIZE and FORMAT UNIT, and for encrypted volumes."""

import pytest

from storage_model.errors import UserError
from target.configuration.options import parse_volume_option
from tests.support.configuration import load_configuration, parse_config

FILE = """
[array]
state_dir = "state"
background_rate = "32MiB"
[[volumes]]
name = "data"
file = "data.img"
encrypted = true
"""
PAIR = """
[remote_copy]
listen = "127.0.0.1:1"
peer = "127.0.0.1:2"
peer_serial = "12345"
[[pairs]]
name = "pair"
volume = "data"
"""


def test_rate_and_encryption_are_read_from_the_file() -> None:
    config = parse_config(FILE, "a.toml")
    assert config.background_rate == 32 << 20
    assert config.volumes[0].encrypted


def test_rate_and_encryption_are_read_from_the_command_line() -> None:
    config, _ = load_configuration(["--volume", "64MiB,encrypted", "--volume", "64MiB", "--background-rate", "1MiB"])
    assert config.background_rate == 1 << 20
    assert [volume.encrypted for volume in config.volumes] == [True, False]
    assert load_configuration(["--volume", "64MiB"])[0].background_rate == 128 << 20


@pytest.mark.parametrize("rate", ["0", "fast", "-1MiB"])
def test_invalid_rate_is_rejected(rate: str) -> None:
    with pytest.raises(UserError, match="--background-rate"):
        load_configuration(["--volume", "64MiB", f"--background-rate={rate}"])


@pytest.mark.parametrize("rate", ["1B", "1048575"])
def test_rate_below_1_mib_per_second_is_rejected(rate: str) -> None:
    """Each step covers 1 MiB, so a lower rate would stall commands that wait for a step."""
    with pytest.raises(UserError) as caught:
        load_configuration(["--volume", "64MiB", "--background-rate", rate])
    assert str(caught.value) == f"--background-rate: {rate} per second is too slow (at least 1MiB)"
    with pytest.raises(UserError, match=r"a\.toml: array\.background_rate: .* is too slow \(at least 1MiB\)"):
        parse_config(FILE.replace("32MiB", rate), "a.toml")


def test_encrypted_option_takes_no_value() -> None:
    with pytest.raises(UserError, match="encrypted=yes"):
        parse_volume_option("64MiB,encrypted=yes", 0)


def test_paired_volume_cannot_be_encrypted() -> None:
    with pytest.raises(UserError, match="'data' is encrypted, and its key exists at only one site"):
        parse_config(FILE + PAIR, "a.toml")
