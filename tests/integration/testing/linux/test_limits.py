"""Limits of the machine end a Linux host, or its start, with their cause."""

import os
import subprocess
import sys

import pytest

from pairvol.testing import LinuxNetwork, UserError
from target.testing.linux import limits

pytestmark = pytest.mark.system

TOUCH = """
import mmap, sys, time
memory = mmap.mmap(-1, (int(sys.argv[1]) + 4096) * 4096, mmap.MAP_PRIVATE)
for at in range(0, len(memory), 4096)[:: int(sys.argv[2])]:
    memory[at] = 1
time.sleep(3)
"""
FILLING_SUITE = """
def test_fills(linux_host):
    host = linux_host(memory="256MiB")
    host.run("head -c 20M /dev/urandom >/var/harmless; sync")
    host.run("yes | head -c 200M >/var/large; sync /var/large")

def test_other(tmp_path):
    print("x" * 2_000_000)
"""


def run_with_mounts(mounts, *command, cwd):
    script = f'{mounts} && TMPDIR=$PWD/small exec "$@"'
    (cwd / "small").mkdir()
    words = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, *command]
    return subprocess.run(words, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300)


def test_program_with_too_many_mappings_stops_the_host_and_an_equally_large_one_does_not(tmp_path, monkeypatch):
    limit = min(int(limits._MAX_MAP_COUNT.read_text()), 65530)  # some distributions raise the kernel's default
    (tmp_path / "limit").write_text(str(limit))
    monkeypatch.setattr(limits, "_MAX_MAP_COUNT", tmp_path / "limit")
    with LinuxNetwork() as network:
        host = network.add_host(memory="1GiB")
        host.run(["python", "-IS", "-c", TOUCH, limit, 1], timeout=300)
        with pytest.raises(UserError, match=r"was stopped: .*vm.max_map_count.*kernel=\"debian\""):
            host.run(["python", "-IS", "-c", TOUCH, limit, -1], timeout=300)


def test_full_and_noexec_temporary_directory_fails_only_the_test_that_fills_it(tmp_path, require_root):
    (tmp_path / "test_suite.py").write_text(FILLING_SUITE)
    mounts = "mount -t tmpfs -o size=120M,noexec none small && mount -t tmpfs -o noexec none /dev/shm"
    output = run_with_mounts(mounts, "-m", "pytest", "--tb=short", cwd=tmp_path).stdout
    assert "1 failed, 1 passed" in output and "/var/large" in output, output
    assert f"was stopped: {tmp_path}/small is full, so the host's own files are lost; make room" in output


def test_noexec_cache_is_refused_before_the_download(tmp_path, require_root, monkeypatch):
    monkeypatch.setitem(os.environ, "XDG_CACHE_HOME", str(tmp_path / "small"))
    done = run_with_mounts("mount -t tmpfs -o noexec none small", "-m", "target", "guest", "fetch", cwd=tmp_path)
    assert done.returncode == 2 and done.stdout.count("\n") == 1
    assert "mounted noexec; set XDG_CACHE_HOME" in done.stdout
