"""The machine's files in a Linux host, the copies in both directions, and shared directories."""

import os
import shutil
import stat
import tempfile
from contextlib import chdir
from pathlib import Path

import pytest

from pairvol.testing import CommandFailed, LinuxNetwork, UserError

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    """The project and another directory, which are both outside of /tmp, and a shared one."""
    with tempfile.TemporaryDirectory(dir=Path.home(), prefix="a, b:") as home:
        places = {"project": Path(home, "project"), "elsewhere": Path(home, "elsewhere")}
        for path in *places.values(), places["project"] / "tests", places["project"] / ".git":
            path.mkdir()
        yield {**places, "temporary": tmp_path_factory.mktemp("files"), "shared": tmp_path_factory.mktemp("a $b")}


@pytest.fixture(scope="module")
def host(places):
    with LinuxNetwork() as network:
        with chdir(places["project"] / "tests"):
            host = network.add_host(shared=places["shared"])
        yield host


@pytest.mark.parametrize("place", ["project", "temporary", "shared", "elsewhere"])
def test_each_command_sees_the_present_files(host, places, place):
    folder = places[place] / "changing"
    file = folder / "settings"

    def look():
        return host.run('ls "$F"; cat "$F/settings"', env={"F": str(folder)}, check=False).stdout

    assert look() == ""
    folder.mkdir()
    for text in "no_path_retry 5", "no_path_retry 12", "no_path_retry 13", "none":
        file.write_text(text)
        assert look() == f"settings\n{text}"

    shutil.rmtree(folder)
    folder.mkdir()
    file.write_text("in a new directory")
    assert look() == "settings\nin a new directory"
    file.rename(folder / "other")
    assert look() == "other\n"


@pytest.mark.parametrize("place", ["project", "temporary"])
def test_file_that_a_service_holds_open_has_its_present_content(host, places, place):
    file = places[place] / "held"
    file.write_text("short")
    host.run('exec 3<"$F"; cat "$F"; sleep 600 &', env={"F": str(file)})
    file.write_text("much longer")
    assert host.run(["cat", file]).stdout == "much longer"


def test_program_that_is_rebuilt_while_it_runs_is_the_new_one(host, places):
    build = places["project"] / "build"
    for number in range(3):
        shutil.rmtree(build, ignore_errors=True)
        build.mkdir()
        shutil.copy("/usr/bin/sleep", build / "program")
        (build / "version").write_text(str(number))
        host.run("./program 600 & until [ /proc/$!/exe -ef program ]; do :; done", cwd=build)
        assert host.run("echo own >>../own; cat version ../own", cwd=build).stdout == str(number) + "own\n" * (
            number + 1
        )

    (build / "new").write_text("echo new")
    (build / "new").replace(build / "program")
    assert host.run("sh program", cwd=build).stdout == "new\n"
    host.copy_in(build, build)


def test_copy_keeps_the_mode_and_the_type_of_an_existing_destination(host, places, tmp_path):
    tmp_path.chmod(0o700)
    (tmp_path / "note").touch(0o600)
    host.copy_in(tmp_path, "/etc")
    assert host.run("stat -c %a /etc /etc/note").stdout == "755\n600\n"
    host.copy_in(places["shared"], places["shared"])

    host.copy_out("/etc/hostname", tmp_path / "note")
    assert stat.S_IMODE((tmp_path / "note").stat().st_mode) == 0o600
    os.mkfifo(tmp_path / "pipe")
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)) as pipe:
        host.copy_out("/etc/hostname", tmp_path / "pipe")
        assert pipe.read() == "host1\n"
    with pytest.raises(UserError, match="logs/: no such directory"):
        host.copy_out("/etc/hostname", f"{tmp_path}/logs/")

    host.copy_out("/run", tmp_path / "run")
    assert (tmp_path / "run/multipathd.pid").exists() and not (tmp_path / "run/pairvol-files").exists()


def test_running_command_sees_a_new_file(host, tmp_path):
    script = f"until cat {tmp_path}/late; do touch /run/has-looked; sleep 0.1; done"
    waiting = host.submit(script)
    host.wait_until("test -e /run/has-looked")
    (tmp_path / "new").write_text("here")
    (tmp_path / "new").rename(tmp_path / "late")
    assert waiting.result(60).stdout == "here"


def test_directory_is_merged_into_its_own_path(host, tmp_path):
    (tmp_path / "program").write_text("new")
    host.run("echo old >program; echo kept >result", cwd=tmp_path)
    host.copy_in(tmp_path, tmp_path)
    assert host.run("ls; cat program result", cwd=tmp_path).stdout == "program\nresult\nnewkept\n"


def test_file_goes_into_an_existing_directory_and_replaces_a_running_program(host, tmp_path):
    shutil.copy("/usr/bin/sleep", tmp_path / "nap")
    host.copy_in(tmp_path / "nap", "/srv")
    host.run("/srv/nap 600 & until [ /proc/$!/exe -ef /srv/nap ]; do :; done")
    (tmp_path / "nap").write_text("#!/bin/sh\necho new")
    host.copy_in(tmp_path / "nap", "/srv")
    assert host.run("/srv/nap").stdout == "new\n"

    (tmp_path / "back").mkdir()
    host.copy_out("/srv/nap", tmp_path / "back")
    assert os.access(tmp_path / "back/nap", os.X_OK)


def test_logs_and_the_kernels_files_are_copied_out(host, tmp_path):
    host.run("mkdir -m 0 /var/log/locked; echo secret >/var/log/locked/a; chmod 0 /var/log/locked/a; mkfifo /var/log/p")
    host.copy_out("/var/log", tmp_path / "logs")
    assert (tmp_path / "logs/locked/a").read_text() == "secret\n" and (
        tmp_path / "logs/locked/a"
    ).stat().st_mode & 0o400
    assert list(tmp_path.glob("logs/journal/*/system.journal"))

    host.copy_out("/proc/sys/vm", tmp_path / "vm")  # drop_caches cannot be read
    assert (tmp_path / "vm/swappiness").read_text() == host.run("cat /proc/sys/vm/swappiness").stdout


def test_copy_out_follows_no_link_of_an_earlier_copy(host, tmp_path):
    outside, out = tmp_path / "outside", tmp_path / "out"
    outside.mkdir()
    (outside / "file").write_text("mine")
    host.run(f"mkdir /srv/links; cd /srv/links; ln -s {outside} folder; ln -s {outside}/file file; echo 1 >old")
    host.copy_out("/srv/links", out)

    host.run("rm folder file old; mkdir folder; echo theirs | tee file folder/file", cwd="/srv/links")
    with pytest.raises(UserError, match=f"{out}/folder: File exists"):
        host.copy_out("/srv/links", out)
    assert [(each.name, each.read_text()) for each in outside.iterdir()] == [("file", "mine")]
    assert ((out / "file").read_text(), (out / "old").read_text()) == ("theirs\n", "1\n")


def test_copy_in_deletes_no_directory_for_a_file(host, tmp_path):
    (tmp_path / "data").write_text("file")
    host.run("mkdir -p /srv/conflict/data; touch /srv/conflict/data/kept")
    with pytest.raises(CommandFailed, match="cannot overwrite directory"):
        host.copy_in(tmp_path, "/srv/conflict")
    host.run("test -e /srv/conflict/data/kept")


def test_shared_directory_gets_the_hosts_files_and_opens_no_other(host, places):
    shared = places["shared"]
    script = "mkdir -m 777 out; echo 1 >out/a; mv out/a b; cd out; setpriv --reuid nobody touch c; ln -s .. up"
    host.run(f"umask 0; {script}", cwd=shared)
    assert (shared / "b").read_text() == "1\n"
    assert (shared / "out/c").stat().st_uid == os.geteuid() and stat.S_ISLNK((shared / "out/up").lstat().st_mode)

    host.run("mount -t virtiofs -o X-mount.mkdir live /run/everything")
    result = host.run(["touch", f"/run/everything{places['elsewhere']}/new"], check=False)
    assert "Permission denied" in result.stderr and not (places["elsewhere"] / "new").exists()
