"""One site of a release's sample, for tests that start no array."""

from target.assembly.config_source import ConfigSource
from tests.upgrade.frozen import FrozenVersion, UpgradeSites
from tests.upgrade.frozen_hand_written import HAS_ACTIVE_ACTIVE, unpack_hand_written


def unpack_site(release, directory, site="berlin"):
    """Unpack the sample in ``directory``, and return the source of the configuration of ``site``."""
    directory.mkdir(exist_ok=True)
    sites = UpgradeSites(directory)
    if release in HAS_ACTIVE_ACTIVE:
        unpack_hand_written(sites, release)
        return ConfigSource(config_file=sites[site].arguments[-1])
    sites.unpack(FrozenVersion.of(release))
    return ConfigSource(state_dir=str(directory / site))
