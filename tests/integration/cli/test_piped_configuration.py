"""A configuration from a pipe, as from ``--config <(...)``, which can be read only once."""

import os

import pytest

from target.assembly.config_source import ConfigSource

pytestmark = pytest.mark.sample("none")


def check(source):
    with source.preview() as (config, _):
        return config


@pytest.mark.parametrize("read", [ConfigSource.prepare, check])
@pytest.mark.parametrize("has_state", [False, True])
def test_start_and_check_read_the_configuration_once(tmp_path, has_state, read):
    state = f'state_dir = "{tmp_path}/state"' if has_state else ""
    reader, writer = os.pipe()
    with open(writer, "w") as pipe:
        pipe.write(f'[array]\n{state}\n[[volumes]]\nname = "db"\nsize = "8M"\n')
    with open(reader):
        config = read(ConfigSource(config_file=f"/dev/fd/{reader}"))
    assert [volume.name for volume in config.volumes] == ["db"]
