"""The script of ``pairvol host add --script``: the settings of one host, followed by ``functions.sh``. [IO]"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from initiator_shim.config import DEFAULT_LISTEN
from storage_model.errors import UserError
from storage_model.options.token import ShimToken
from storage_model.quoting import escape_controls
from storage_model.shell import format_command, join_lines
from target.api.commands.hosts import HostAddResult, HostPaths, HostShim, HostVolume, Portal, advise_reattach
from target.cli.host_setup.multipath import list_sections

_FUNCTIONS = Path(__file__).with_name("functions.sh")
_LOGIN_UNIT = Path(__file__).parents[1] / "units/pairvol-login.service"
_READ_AHEAD_KIB = 1024
"""For confirmed reads. Twice as much gains little, and nearly doubles the time of a page fault on a mapped file."""
_PLAIN_WORD = re.compile(r"\w[\w#+.:=@,-]*")


class Login(NamedTuple):
    """One session of a host. ``portal`` is ADDRESS:PORT,TAG."""

    site: HostPaths
    portal: str

    @property
    def is_relayed(self) -> bool:
        return self.portal.startswith(f"{DEFAULT_LISTEN},")


def list_logins(host: HostAddResult) -> Iterator[Login]:
    """Yield the host's logins. That through a shim has the quorum disks, and the others have the data."""
    for site in host.sites:
        portals = site.portals if _needs_multipath(host) else ()
        if host.shim and host.shim.site == site.site:
            portals = (Portal(str(DEFAULT_LISTEN), site.portals[0].tag), *portals)
        yield from (Login(site, _format_portal(portal)) for portal in portals)


def format_script(host: HostAddResult) -> str:
    """Return the script that sets up a Linux host. Raises UserError."""
    _check_shim_is_known(host)
    logins = list(list_logins(host))
    paths = [(site.target, portal, each.lun, each.wwid) for site, portal in logins for each in site.volumes]

    # The script is one compound command from its first byte to its last, so the shell rejects any truncated copy.
    lines = [
        "( # Sets up a Linux host for pairvol. Run it with sh, as root. It contains the host's secrets.",
        "set +a # no program gets the secrets in its environment",
        *_format_variables(host),
        *_format_loop("each_login", ((site.target, portal) for site, portal in logins)),
        *_format_loop("each_site", _group_by_site(logins)),
        *_format_loop("each_path", paths),
        *_format_loop("each_volume", _name_volumes(host)),
        *_format_sections(host),
        *_format_function("print_login_unit", _format_printing(_LOGIN_UNIT.read_text(encoding="utf-8"))),
    ]
    lines += ["", *_FUNCTIONS.read_text(encoding="utf-8").splitlines(), ""]
    lines += [format_command("warn {}", escape_controls(warning)) for warning in list_warnings(host)]
    return join_lines([*lines, "set_up_host </dev/null", ")"])


def list_warnings(host: HostAddResult) -> Iterator[str]:
    for name in host.kept_hosts:
        yield f"{name} was logged in, so it keeps all volumes without CHAP; see pairvol host list"
    if host.absent_site:
        yield f"warning: {host.absent_site} is not connected; set up the host again when it is"


def _check_shim_is_known(host: HostAddResult) -> None:
    """Raise UserError if the host's shim is at the absent site, because the script would remove that shim."""
    needs_shim = not host.read_only and any(volume.needs_shim for volume in _list_volumes(host))
    if needs_shim and host.shim is None:
        raise UserError(
            f"--script: the host's settings are stored, but its shim needs {host.near}, which is not connected",
            fix="repeat the command when that site is back",
        )


def _check_word(word: str) -> str:
    """Return a value for a file name or a udev rule, where quotes do not help. The peer may have chosen it."""
    if not _PLAIN_WORD.fullmatch(word):
        raise UserError(f"--script: a udev rule cannot contain {word!r}", fix="set up the host by hand")
    return word


def _format_suffix(site_name: str) -> str:
    return _check_word(site_name.replace(" ", "-"))  # a site without a name is "array SERIAL"


def _list_volumes(host: HostAddResult) -> list[HostVolume]:
    return [volume for site in host.sites for volume in site.volumes]


def _needs_multipath(host: HostAddResult) -> bool:
    """Return False if the host has a shim, and no volumes except its quorum disks."""
    return host.shim is None or not all(volume.needs_shim for volume in _list_volumes(host))


def _format_portal(portal: Portal) -> str:
    return f"{portal.address},{portal.tag}"


def _format_variables(host: HostAddResult) -> Iterator[str]:
    site_names = [site.site for site in host.sites] + ([host.absent_site] if host.absent_site else [])
    shim_site = next((site for site in host.sites if host.shim and host.shim.site == site.site), None)
    rejected = sorted({_check_word(volume.name) for volume in _list_volumes(host) if volume.needs_reattach})

    variables = {
        "initiator": host.name,
        "chap_user": host.chap.user if host.chap else "",
        "chap_secret": host.chap.secret if host.chap else "",
        "mutual_user": host.mutual.user if host.mutual else "",
        "mutual_secret": host.mutual.secret if host.mutual else "",
        "pair_label": _format_suffix(min(site_names)),
        "absent_site": host.absent_site or "",
        "shim_token": host.shim.token if host.shim else "",
        "shim_portal": DEFAULT_LISTEN,
        "shim_arrays": " ".join(_list_shim_arrays(host.shim, shim_site)) if host.shim and shim_site else "",
        "own_portals": " ".join(map(_format_portal, shim_site.portals)) if shim_site else "",
        "reattach_command": advise_reattach(host.name, rejected).format() if rejected else "",
    }
    yield from (format_command("{}={:option}", name, value) for name, value in variables.items())
    yield format_command("targets=$(printf '%s\\n' {})", sorted({_check_word(site.target) for site in host.sites}))


def _list_shim_arrays(shim: HostShim, site: HostPaths) -> list[str]:
    """Return the address in the token, and then each portal. The first may be a name that the host cannot resolve."""
    preferred = str(ShimToken.decode(shim.token).array)
    return [preferred, *(portal.address for portal in site.portals if portal.address != preferred)]


def _group_by_site(logins: list[Login]) -> Iterator[tuple[str, ...]]:
    """Yield the name, the target and the portals of each site at which the host logs in. A shim counts separately."""
    for (site, _), site_logins in groupby(logins, key=lambda login: (login.site, login.is_relayed)):
        yield escape_controls(site.site), site.target, *(login.portal for login in site_logins)


def _name_volumes(host: HostAddResult) -> Iterator[tuple[str, str, str, int]]:
    """Yield the name, WWID, kind and read-ahead of each device. The read-ahead is in KiB, or 0 for the default.

    Two disks with the same name each get their site as a suffix.
    """
    disks: dict[str, tuple[str, HostVolume]] = {}
    for site in sorted(host.sites, key=lambda site: site.site):  # both arrays must choose the same names
        for volume in site.volumes:
            if host.shim or not volume.needs_shim:
                disks.setdefault(volume.wwid, (site.site, volume))

    counts = Counter(volume.name for _, volume in disks.values())
    confirmed_wwids = {volume.wwid for volume in _list_volumes(host) if volume.has_confirmed_reads}
    for site_name, volume in disks.values():
        name = volume.name if counts[volume.name] == 1 else f"{volume.name}@{_format_suffix(site_name)}"
        kind = "quorum" if volume.needs_shim else "data"
        read_ahead_kib = _READ_AHEAD_KIB if volume.wwid in confirmed_wwids else 0
        yield _check_word(name), _check_word(volume.wwid), kind, read_ahead_kib


def _format_loop(name: str, rows: Iterable[tuple[object, ...]]) -> list[str]:
    """Return a shell function that runs its arguments as a command, once with each row."""
    return _format_function(name, [format_command('"$@" {}', row) for row in rows])


def _format_sections(host: HostAddResult) -> list[str]:
    """Like ``_format_loop``, but keep the lines of the multipath settings readable."""
    migrated_wwids = [volume.wwid for volume in _list_volumes(host) if volume.is_migrated]
    body = []
    for section in list_sections(migrated_wwids) if _needs_multipath(host) else ():
        body.append(format_command('"$@" {} {} "$(printf {} \\', section.file, section.mark, r"%s\n"))
        body += [format_command("    {} \\", line) for line in section.text.splitlines()]
        body.append(')"')
    return _format_function("each_section", body)


def _format_printing(text: str) -> list[str]:
    """Return the lines of a command that prints ``text``."""
    *lines, last = (format_command("    {}", line) for line in text.splitlines())
    return ["printf '%s\\n' \\", *(f"{line} \\" for line in lines), last]


def _format_function(name: str, body: list[str]) -> list[str]:
    return [format_command("{}() {{", name), *(f"    {line}" for line in body or [":"]), "}"]
