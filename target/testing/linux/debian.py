"""Downloads from a Debian mirror, by the machine's apt-get with private lists and state, and so without root. [IO]

apt verifies the signature of the suite with Debian's keys, and each package by its SHA-256 sum. Of the machine's
settings it keeps those for the network, such as a proxy.
"""

import os
import re
import shutil
import tempfile
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path

from target.testing.linux.cache import GuestUnavailable, Progress
from target.testing.linux.tools import ToolFailed, count_lines, hide_accounts, run_tool

MIRROR_VARIABLE = "PAIRVOL_DEBIAN_MIRROR"
KEYRING_VARIABLE = "PAIRVOL_DEBIAN_KEYRING"
STABLE_SUITE = "trixie"
TESTED_ON = "2027-01-09"
"""The day on which the release check has last booted Debian testing, which changes without notice."""
DRIFT_FIX = f"if a change in Debian testing is the cause, set {MIRROR_VARIABLE} to Debian's snapshot of {TESTED_ON}"
_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_CLEARED_SETTINGS = ("APT::Update", "APT::Architectures", "APT::Default-Release", "APT::Get", "DPkg", "AptCli")
"""The machine's hooks, which need root, and its choices of packages, which may also turn verification off."""
_MIRROR_FIX = f"check the network, or set {MIRROR_VARIABLE} to the URL of a Debian mirror"


class Apt:
    """apt-get with its lists in ``directory``. It uses the machine's sources, or else ``source``: a line of
    sources.list, and the only keys to trust.

    Its methods raise GuestUnavailable.
    """

    def __init__(self, directory: Path, source: tuple[str, Path] | None = None) -> None:
        self._directory = directory
        for name in ("lists/partial", "archives/partial", "empty", "keys"):
            (directory / name).mkdir(parents=True, exist_ok=True)

        # A mirror's URL may have a password. The file that lists it, and apt's index, stay out of the cache.
        private = Path(tempfile.mkdtemp(prefix="pairvol-apt-"))
        weakref.finalize(self, shutil.rmtree, private, ignore_errors=True)
        settings: dict[str, object] = {
            "Dir::State::lists": directory / "lists",
            "Dir::State::status": os.devnull,
            "Dir::State::extended_states": directory / "extended_states",
            "Dir::Cache": directory,
            "Dir::Cache::archives": directory / "archives",
            "Dir::Cache::pkgcache": private / "pkgcache.bin",
            "Dir::Cache::srcpkgcache": "",
            "Dir::Log": directory,
            "Debug::NoLocking": True,  # the cache has its own lock
            "APT::Architecture": "amd64",
            "APT::Cmd::Pattern-Only": True,  # or an unknown name with a dot would be a regular expression
            "APT::Install-Recommends": False,
            "APT::Install-Suggests": False,
            "APT::Sandbox::User": "root",  # root's helper user could not write to root's cache
            "Acquire::AllowInsecureRepositories": False,
            "Acquire::Languages": "none",
            "Acquire::Retries": 3,
        }
        if source is not None:
            line, keyring = source
            (private / "sources.list").write_text(f"{line}\n")
            shutil.copyfile(keyring, directory / "keys/debian.gpg")  # the option signed-by cannot have a space
            settings |= {
                "Dir::Etc::sourcelist": private / "sources.list",
                "Dir::Etc::sourceparts": directory / "empty",
                "Dir::Etc::trusted": directory / "empty/none",
                "Dir::Etc::trustedparts": directory / "keys",
                "Dir::Etc::preferences": directory / "empty/none",
                "Dir::Etc::preferencesparts": directory / "empty",
                "APT::Update::Error-Mode": "any",
                "Acquire::AllowReleaseInfoChange": True,  # each release of Debian gives testing a new codename
            }

        (directory / "apt.conf").write_text("".join(f"#clear {name};\n" for name in _CLEARED_SETTINGS))
        options = (f"--option={name}={value}" for name, value in settings.items())
        self.command = ("apt-get", "--quiet", "--yes", f"--config-file={directory}/apt.conf", *options)

    def update(self) -> None:
        try:
            run_tool([*self.command, "update"])
        except ToolFailed as error:
            fix = _MIRROR_FIX
            if re.search("NO_PUBKEY|Missing key|not signed", error.problem):
                fix = f"check the mirror, or set {KEYRING_VARIABLE} to a current {_KEYRING.name}"
            raise GuestUnavailable(f"cannot get the package lists: {error.problem}", fix=fix) from None

    def resolve(self, packages: Sequence[str], status: Path | None = None) -> dict[str, str]:
        """Return the name and version of each package that must be added to dpkg's ``status``, in apt's order."""
        installed = f"--option=Dir::State::status={status or os.devnull}"
        try:
            plan = run_tool([*self.command, installed, "--simulate", "--no-remove", "install", "--", *packages])
        except ToolFailed as error:
            fix = f"correct the name or the version; for an earlier version, set {MIRROR_VARIABLE} to a snapshot"
            raise GuestUnavailable(f"cannot select the guest's packages: {error.problem}", fix=fix) from None
        return dict(re.findall(r"^Inst (\S+) (?:\[\S+\] )?\((\S+)", plan, re.MULTILINE))

    def download(self, versions: Mapping[str, str], directory: Path, progress: Progress) -> list[Path]:
        """Download packages into the new ``directory``, and return their files in the order of ``versions``."""
        directory.mkdir()
        if not versions:
            return []

        what = f"downloading {len(versions)} packages" if len(versions) > 1 else f"downloading {min(versions)}"
        progress(what)
        words = [f"{name}={version}" for name, version in versions.items()]
        try:
            on_line = count_lines(("Get:",), len(versions), what, progress)
            run_tool([*self.command, "download", *words], cwd=directory, on_line=on_line)
        except ToolFailed as error:
            raise GuestUnavailable(f"cannot download the guest: {error.problem}", fix=_MIRROR_FIX) from None
        return [next(directory.glob(f"{name}_*.deb")) for name in versions]

    def unpack(self, versions: Mapping[str, str], tree: Path, progress: Progress) -> None:
        """Download packages, and extract them into ``tree`` without running their scripts."""
        downloads = self._directory / "unpacking"
        shutil.rmtree(downloads, ignore_errors=True)
        extract(self.download(versions, downloads, progress), tree)
        shutil.rmtree(downloads)


def extract(packages: Sequence[Path], tree: Path) -> None:
    """Extract package files into ``tree``. Raises ToolFailed."""
    for package in packages:
        run_tool(["dpkg-deb", "--extract", package, tree])


def name_mirror() -> str:
    """Return the mirror that the user has chosen, without its account, for the key of a cache entry."""
    return hide_accounts(os.environ.get(MIRROR_VARIABLE, ""))


def open_suite(suite: str, directory: Path, progress: Progress) -> Apt:
    """Return an Apt with current lists of a Debian suite, which it keeps in ``directory``. Raises GuestUnavailable."""
    mirror, keyring = find_archive(directory / "machine", progress)
    progress(f"reading the package list of Debian {suite}")

    # A snapshot has expired by design. The option is safe only for a mirror that the user has chosen.
    expiry = " check-valid-until=no" if os.environ.get(MIRROR_VARIABLE) else ""
    apt = Apt(directory / suite, (f"deb [target=Packages{expiry}] {mirror} {suite} main", keyring))
    apt.update()
    return apt


def open_machine_sources(directory: Path, progress: Progress) -> Apt:
    """Return an Apt with current lists of the machine's own sources, which it keeps in ``directory``."""
    apt = Apt(directory)
    try:
        apt.update()
    except GuestUnavailable as error:  # one broken source of a third party is common, and the others suffice
        progress(error.problem)
    return apt


def find_archive(directory: Path, progress: Progress) -> tuple[str, Path]:
    """Return the URL of a Debian mirror, and the file with Debian's keys. Raises GuestUnavailable.

    Each comes from its environment variable, or else from the machine. Another distribution, such as Ubuntu, has both
    in packages of its own, which are verified with its own keys and extracted into ``directory``.
    """
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        problem = "the download of the guest needs apt-get and dpkg-deb, which this machine lacks"
        raise GuestUnavailable(problem, fix="use Debian or Ubuntu, or a container with one of them")

    mirror = os.environ.get(MIRROR_VARIABLE) or _find_debian_source(["apt-get"])
    keyring = Path(os.environ.get(KEYRING_VARIABLE) or _KEYRING).absolute()
    if mirror and not re.fullmatch(r"[a-z+]+:\S+", mirror):
        raise GuestUnavailable(
            f"{MIRROR_VARIABLE} is not a URL: {hide_accounts(mirror)}", fix="correct it, or unset it"
        )
    if os.environ.get(KEYRING_VARIABLE) and not keyring.is_file():
        raise GuestUnavailable(f"{KEYRING_VARIABLE}: {keyring} is not a file", fix="correct it, or unset it")
    if mirror and keyring.is_file():
        return mirror, keyring

    progress("reading the package lists of this machine's sources, to find Debian's mirror and keys")
    machine, tree = open_machine_sources(directory, progress), directory / "files"

    def fetch_file(package: str, path: Path, variable: str) -> Path:
        try:
            machine.unpack({package: machine.resolve([package])[package]}, tree, progress)
        except GuestUnavailable as error:
            problem = f"cannot get {package} from this machine's apt sources: {error.problem}"
            raise GuestUnavailable(problem, fix=f"check the network and the sources, or set {variable}") from None
        return tree / path.relative_to("/")

    if not keyring.is_file():
        keyring = fetch_file("debian-archive-keyring", _KEYRING, KEYRING_VARIABLE)
    if mirror := mirror or _find_debian_source(machine.command):
        return mirror, keyring

    script = fetch_file("debootstrap", Path("/usr/sbin/debootstrap"), MIRROR_VARIABLE).read_text()
    if default := re.search(r'^DEF_MIRROR="(\S+)"', script, re.MULTILINE):
        return default[1], keyring
    raise GuestUnavailable("neither apt's sources nor debootstrap name a Debian mirror", fix=f"set {MIRROR_VARIABLE}")


def _find_debian_source(apt: Sequence[str]) -> str | None:
    """Return the URL of the first source whose downloaded list is of Debian's main archive."""
    fields = ("Created-By: Packages", "Origin: Debian", "Label: Debian")
    targets = run_tool([*apt, "indextargets", "--format", "URL $(REPO_URI)", *fields])
    return next(iter(re.findall(r"^URL (\S+)", targets, re.MULTILINE)), None)
