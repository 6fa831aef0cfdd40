"""The installation of the releases without ``init`` and ``join``: berlin and paris with hand-written files.

Its pairs have the LUNs and names of ``tests.upgrade.frozen``. ``aa`` is active/active if the release had that mode, and
``local`` is an encrypted volume at berlin.
"""

from tests.support.config_sections import section
from tests.support.hosts import VOLUME_BYTES
from tests.upgrade.frozen import ACTIVE_ACTIVE, ACTIVE_PASSIVE, LOCAL, QUORUM, FrozenVersion

HAS_ACTIVE_ACTIVE = {"2026-12-18": False, "2026-12-25": True}
"""The releases, and whether each has active/active pairs."""
SPLIT_PARIS = "paris while split"
"""The key of ``Expected.volumes`` for the view at paris before the resync."""
_SERIALS = {"berlin": "30095", "paris": "30096"}


def write_configurations(sites, **mode):
    """Make the sites start with configuration files, whose pair ``aa`` has the keys ``mode``."""
    for tag, (site, peer) in enumerate((sites.both, sites.both[::-1]), 2):
        site.settings["iqn"] = f"iqn.2026-11.org.example:{site.site}"
        listen, remote = (f"127.0.0.1:{each.options.link_port}" for each in (site, peer))
        sections = [
            section("[array]", iqn=site.iqn, serial=_SERIALS[site.site], state_dir=site.site, portals=[]),
            section("[[portal_groups]]", tag=tag, portals=[f"127.0.0.1:{site.port}"]),
            section("[remote_copy]", listen=listen, peer=remote, peer_serial=_SERIALS[peer.site]),
            _describe_volume("aa", ACTIVE_ACTIVE),
            _describe_volume("ap", ACTIVE_PASSIVE),
            _describe_volume("quorum", QUORUM, quorum=True),
            _describe_volume("local", LOCAL, encrypted=True) if site is sites.berlin else "",
            section("[[pairs]]", name="aa", volume="aa", **mode),
            section("[[pairs]]", name="ap", volume="ap"),
            section("[[pairs]]", name="quorum", volume="quorum", fence="data"),
        ]
        file = sites.directory / f"{site.site}.toml"
        file.write_text("".join(sections))
        site.arguments = ["--config", str(file)]


def unpack_hand_written(sites, release):
    """Put the state directories of ``release`` in place, with the configuration in today's words."""
    expected = sites.unpack(FrozenVersion.of(release))
    write_configurations(sites, active_active=HAS_ACTIVE_ACTIVE[release])
    return expected


def _describe_volume(name, lun, **keys):
    return section("[[volumes]]", name=name, lun=lun, size=str(VOLUME_BYTES), file=f"{name}.img", **keys)
