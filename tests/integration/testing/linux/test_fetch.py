"""The download of the guest, from repositories in local directories."""

import os
import platform
import subprocess
import threading
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from target.testing.linux import contain, debian, fetch
from target.testing.linux.cache import GuestUnavailable, build_once
from target.testing.linux.fetch import fetch_guest
from target.testing.linux.guest import Guest

pytestmark = pytest.mark.sample("none")


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PAIRVOL_LINUX_WITHOUT_LANDLOCK", "1")  # which applies only if the machine lacks it
    for name in ("MIRROR", "KEYRING", "SUITE"):
        monkeypatch.delenv(f"PAIRVOL_DEBIAN_{name}", raising=False)


def test_parallel_workers_share_one_build(tmp_path):
    builds, is_waiting = [], threading.Event()

    def build(directory):
        builds.append(directory)
        assert is_waiting.wait(60)
        (directory / "file").write_text("whole")

    def work(_):
        return (build_once(tmp_path, tmp_path / "entry", build, lambda line: is_waiting.set()) / "file").read_text()

    with ThreadPoolExecutor() as workers:
        assert list(workers.map(work, range(2))) == ["whole", "whole"]
    assert len(builds) == 1


def test_interrupted_build_is_repeated_from_the_start(tmp_path):
    def interrupt(directory):
        (directory / "half").touch()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        build_once(tmp_path, tmp_path / "entry", interrupt, print)
    assert os.listdir(tmp_path) == ["lock"]

    (tmp_path / "partial/half").mkdir(parents=True)  # as after SIGKILL
    entry = build_once(tmp_path, tmp_path / "entry", lambda directory: (directory / "whole").touch(), print)
    assert os.listdir(entry) == ["whole"]


@pytest.mark.parametrize("word", ["", "--purge", "systemd-", "a b", "?essential", "sbd/sid", "sbd="])
def test_word_that_apt_would_interpret_is_refused(word):
    with pytest.raises(GuestUnavailable, match="is not a Debian package; write NAME or NAME=VERSION"):
        fetch_guest([word])


def test_two_versions_of_a_package_are_refused(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(GuestUnavailable, match="sbd=1 and sbd=2 conflict; give one version"):
        fetch_guest(["sbd=2", "sbd", "sbd=1"])


def test_other_processor_is_refused(monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    with pytest.raises(GuestUnavailable, match="needs Linux on x86-64, but this machine has linux on aarch64"):
        fetch_guest()


def test_machine_without_apt_is_refused(monkeypatch, tmp_path):
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(GuestUnavailable, match="needs apt-get and dpkg-deb"):
        fetch_guest()


STARTED = "echo install.sh has started"
FINISHED = r"printf 'Package: sbd\n\n' >status"


def install(tmp_path, *lines):
    """Install with a kernel that is the shell script ``lines``."""
    guest, work = Guest(tmp_path, "trixie", (), {}), tmp_path / "work"
    (tmp_path / "versions").write_text("user-mode-linux 1")
    kernel = tmp_path / "usr/bin/linux.uml"
    for directory in kernel.parent, tmp_path / "usr/lib/uml/modules/1", work, fetch.cache_directory():
        directory.mkdir(parents=True)
    kernel.write_text("\n".join(["#!/bin/sh", *lines]))
    kernel.chmod(0o755)
    fetch._install(guest, work, [], print)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["echo ptrace: Operation not permitted; exit 1"], "does not run on this machine.*not permitted; allow ptrace"),
        ([STARTED, "echo dpkg: error"], "cannot install.*dpkg: error; see .*install.log"),
        ([STARTED, ": >status"], "cannot install.*free space"),
        ([STARTED, "echo critical space allocation error, dev ubdb, sector 8", FINISHED], "cannot install.*free space"),
        ([STARTED, "echo I/O error, dev ubdb, sector 8", FINISHED], "cannot install.*free space"),
    ],
)
def test_failed_installation_is_explained(tmp_path, lines, message):
    with pytest.raises(GuestUnavailable, match=message):
        install(tmp_path, *lines)


def test_installation_writes_only_to_its_directory_if_there_is_landlock(tmp_path):
    install(tmp_path, "touch ../outside", FINISHED)
    assert (tmp_path / "outside").exists() != contain.has_landlock()


class Repository:
    """An apt repository in ``directory``, with a new key, whose public part is ``keyring``."""

    def __init__(self, directory, suite, origin):
        self.directory, self.suite, self.origin = directory, suite, origin
        self.url, self.keyring = f"copy:{directory}", directory / "keyring.gpg"
        (directory / f"dists/{suite}/main/binary-amd64").mkdir(parents=True)
        self._run("mkdir -m 700 keys; gpg --batch --passphrase '' --quick-generate-key test ed25519")
        self._run("gpg --export >keyring.gpg")

    def add(self, name, path="usr/share/file", content=b"content", codename="first"):
        tree = self.directory / name
        (tree / "DEBIAN").mkdir(parents=True)
        (tree / "DEBIAN/control").write_text(f"Package: {name}\nVersion: 1:1.0\nArchitecture: all\nDescription: x\n")
        (tree / path).parent.mkdir(parents=True)
        (tree / path).write_bytes(content)
        self._run(f"""
            dpkg-deb -Znone --build {name}
            describe() {{ echo $(sha256sum <$1 | cut -c-64) $(wc -c <$1); }}
            set -- $(describe {name}.deb)
            list=main/binary-amd64/Packages
            cd dists/{self.suite}
            (cat ../../{name}/DEBIAN/control; printf 'Filename: {name}.deb\\nSHA256: %s\\nSize: %s\\n\\n' "$@") >>$list
            printf '%s\\n' 'Origin: {self.origin}' 'Label: {self.origin}' 'Suite: {self.suite}' "Date: $(date -Ru)" \\
                'Codename: {codename}' SHA256: " $(describe $list) $list" | gpg --clearsign >InRelease
        """)

    def _run(self, script):
        variables = os.environ | {"GNUPGHOME": str(self.directory / "keys")}
        script = f"trap 'gpgconf --kill gpg-agent' EXIT; {script}"
        subprocess.run(["sh", "-ec", script], cwd=self.directory, env=variables, check=True, umask=0o022)


@pytest.fixture
def archive(tmp_path_factory, require_tool):
    require_tool("gpg")
    archive = Repository(tmp_path_factory.mktemp("debian"), "trixie", "Debian")
    archive.add("sbd")
    return archive


@pytest.fixture
def use_sources(tmp_path, monkeypatch):
    """Return a function that makes a repository the only source of this machine, which has no package lists."""

    def use(repository):
        etc = tmp_path / "etc"
        (etc / "apt.conf.d").mkdir(parents=True)
        (etc / "sources.list").write_text(
            f"deb [signed-by={repository.keyring}] {repository.url} {repository.suite} main"
        )
        (etc / "apt.conf").write_text('APT::Update::Pre-Invoke { "false"; }; APT::Get::AllowUnauthenticated "true";')
        (tmp_path / "apt.conf").write_text(f'Dir::Etc "{etc}"; Dir::State::lists "{etc}/lists";')
        monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))

    return use


def fetch_file(tmp_path, package="sbd"):
    apt = debian.open_suite("trixie", tmp_path / "a cache", print)
    apt.unpack(apt.resolve([package]), tmp_path / "tree", print)
    return (tmp_path / "tree/usr/share/file").read_text()


@pytest.fixture
def debian_machine(archive, use_sources, monkeypatch):
    use_sources(archive)
    monkeypatch.setenv(debian.KEYRING_VARIABLE, str(archive.keyring))


def test_debian_without_package_lists_uses_its_own_mirror(debian_machine, tmp_path):
    assert fetch_file(tmp_path, "sbd=1:1.0") == "content"


def test_other_distribution_gets_mirror_and_keys_from_its_packages(
    archive, use_sources, tmp_path, tmp_path_factory, monkeypatch
):
    keyring = tmp_path / "absent/keyring.gpg"
    monkeypatch.setattr(debian, "_KEYRING", keyring)
    ubuntu = Repository(tmp_path_factory.mktemp("ubuntu"), "noble", "Ubuntu")
    ubuntu.add("debian-archive-keyring", keyring.relative_to("/"), archive.keyring.read_bytes())
    ubuntu.add("debootstrap", "usr/sbin/debootstrap", f'#!/bin/sh\nDEF_MIRROR="{archive.url}"\n'.encode())
    use_sources(ubuntu)
    assert fetch_file(tmp_path) == "content"


@pytest.mark.parametrize("package", ["sbd=2.0", "absent", "s.d"])
def test_missing_package_or_version_is_named(debian_machine, tmp_path, package):
    with pytest.raises(GuestUnavailable, match=f"{package.rpartition('=')[2]}.*; correct the name or the version"):
        fetch_file(tmp_path, package)


def test_damaged_package_is_refused(archive, debian_machine, tmp_path):
    file = archive.directory / "sbd.deb"
    file.write_bytes(file.read_bytes().replace(b"content", b"damaged"))
    with pytest.raises(GuestUnavailable, match="Hash Sum mismatch"):
        fetch_file(tmp_path)


def test_mirror_with_another_key_is_refused(debian_machine, tmp_path, tmp_path_factory, monkeypatch):
    other = Repository(tmp_path_factory.mktemp("other"), "trixie", "Debian")
    other.add("sbd")
    monkeypatch.setenv(debian.MIRROR_VARIABLE, other.url)
    with pytest.raises(GuestUnavailable, match=f"is not signed.*{debian.KEYRING_VARIABLE}"):
        fetch_file(tmp_path)


@pytest.mark.parametrize("is_variable", [True, False])
def test_password_of_a_mirror_is_used_but_neither_stored_nor_shown(
    archive, use_sources, tmp_path, monkeypatch, is_variable
):
    class Handler(SimpleHTTPRequestHandler):
        def do_GET(self):
            if self.headers["Authorization"] == f"Basic {b64encode(b'user:hunter2').decode()}":
                return super().do_GET()
            return self.send_error(401)

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=archive.directory)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        archive.url = f"http://user:hunter2@127.0.0.1:{server.server_port}"
        use_sources(archive)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv(debian.KEYRING_VARIABLE, str(archive.keyring))
        if is_variable:
            monkeypatch.setenv(debian.MIRROR_VARIABLE, archive.url)
        assert fetch_file(tmp_path) == "content"

        (archive.directory / "sbd.deb").unlink()
        with pytest.raises(GuestUnavailable, match="404") as failure:
            fetch_file(tmp_path)
        server.shutdown()

    assert "hunter2" not in str(failure.value)
    for path in (tmp_path / "a cache").rglob("*"):
        assert "hunter2" not in path.name and (path.is_dir() or b"hunter2" not in path.read_bytes()), path


def test_cached_lists_are_replaced_after_a_release_of_debian(archive, debian_machine, tmp_path):
    fetch_file(tmp_path)
    archive.add("newer", content=b"newer", codename="second")
    assert fetch_file(tmp_path, "newer") == "newer"


def test_pin_can_be_older_than_the_version_in_the_base_system(debian_machine, tmp_path):
    status = tmp_path / "status"
    status.write_text("Package: sbd\nStatus: install ok installed\nVersion: 1:2.0\nArchitecture: all\n\n")
    assert debian.open_suite("trixie", tmp_path, print).resolve(["sbd=1:1.0"], status) == {"sbd": "1:1.0"}
