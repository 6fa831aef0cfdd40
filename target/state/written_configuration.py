"""The facts of a hand-written configuration, in the plain form that the migrations need. [IO]"""

from collections.abc import Sequence

from storage_model.formats import to_json_value
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import configured_parameters
from target.configuration.volume_files import base_directory
from target.migrations.state.conversion import WrittenConfiguration, WrittenVolume


def describe_configuration(
    config: ArrayConfig, spelled_files: Sequence[str | None], *, is_given: bool
) -> WrittenConfiguration:
    """Describe ``config``, whose volumes had the ``file`` settings ``spelled_files``."""
    volumes = []
    for volume, spelled in zip(config.volumes, spelled_files, strict=True):
        path = None if volume.file is None else base_directory(config) / volume.file
        pair = config.find_pair(volume)
        parameters = {} if pair is None else to_json_value(configured_parameters(config, pair, volume, "", 0))
        volumes.append(WrittenVolume(volume.name, spelled or "", path, pair.name if pair else "", parameters))
    return WrittenConfiguration(config.iqn, config.serial, tuple(volumes), is_given)
