"""A configuration from a pipe, as from ``--config <(...)``, which can be read only once."""

import os

import pytest

from target.assembly.config_source import ConfigSource


@pytest.mark.parametrize("has_state", [False, True])
def test_start_reads_the_configuration_once(tmp_path, has_state):
    state = f'state_dir = "{tmp_path}/state"' if has_state else ""
    reader, writer = os.pipe()
    with open(writer, "w") as pipe:
        pipe.write(f'[array]\n{state}\n[[volumes]]\nname = "db"\nsize = "8M"\n')
    with open(reader):
        config = ConfigSource(config_file=f"/dev/fd/{reader}").prepare()
    assert [volume.name for volume in config.volumes] == ["db"]
