"""The ``pairvol serve`` command: its output, its shutdown, and its one-line errors for invalid input."""

import asyncio
import json
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from storage_model.process.version import VERSION
from storage_model.standards.iscsi_pdu import ScsiCommandPdu, lun_to_bytes
from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus
from target.cli.commands.config import find_examples
from target.cli.main import main
from target.testing.harness.processes import free_port, running
from target.testing.harness.waiting import wait_until
from tests.support.array_command import (
    ANY,
    assert_refusal,
    assert_user_error,
    assert_user_error_without_privileges,
    run,
)
from tests.support.array_process import HOST, STOP_SECONDS, ArrayProcess, running_array
from tests.support.cdbs import READ_CAPACITY_10, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.configuration import parse_config
from tests.support.managed_sites import ManagedSite
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

type Refused = Callable[[Sequence[str], Sequence[str]], None]


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Refused:
    """Return an in-process version of ``assert_user_error``.

    A resource that the command leaves open causes a ResourceWarning.
    """

    def on_timeout(*_: object) -> None:
        raise AssertionError("the array started instead of rejecting its arguments")

    def check(arguments: Sequence[str], parts: Sequence[str]) -> None:
        before = signal.signal(signal.SIGALRM, on_timeout)
        signal.setitimer(signal.ITIMER_REAL, 30)
        try:
            status = main(["serve", *arguments])
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, before)
        assert_refusal(status, *capsys.readouterr(), parts)

    return check


async def capacity(session: IscsiSession, lun: int) -> tuple[int, int]:
    """Return the block count and the block length from READ CAPACITY(10)."""
    while (outcome := await session.execute(lun, READ_CAPACITY_10, b"", 8)).status:
        pass  # unit attentions
    return int.from_bytes(outcome.data_in[:4]) + 1, int.from_bytes(outcome.data_in[4:8])


# Output


@pytest.mark.sample("all")
async def test_zero_configuration_prints_a_url_per_lun_and_ready(tmp_path: Path) -> None:
    async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--volume", "1GiB,block=4096") as array:
        host, port = array.address
        assert re.fullmatch(r"iqn\.2026-11\.org\.pairvol:array-\d{12}", array.iqn)
        assert array.urls == [f"iscsi://{host}:{port}/{array.iqn}/{lun}" for lun in (0, 1)]
        session = await array.connect()
        assert await capacity(session, 0) == (64 << 11, 512)
        assert await capacity(session, 1) == (1 << 18, 4096)
        await session.logout()


async def test_site_without_volumes_prints_the_url_of_its_target_without_a_lun(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running(site):
        host, port = site.address
        assert site.urls == [f"iscsi://{host}:{port}/{site.iqn}"]


async def test_each_portal_serves_each_volume(tmp_path: Path) -> None:
    name = "iqn.2026-11.org.example:disks"
    arguments = (*ANY, *ANY, "--volume", "8MiB", "--volume", "16MiB", "--iqn", name)
    async with running_array(tmp_path, *arguments) as array:
        addresses = {url.split("/")[2] for url in array.urls}
        assert len(addresses) == 2 and len(array.urls) == 4
        assert all(f"/{name}/" in url for url in array.urls)
        for address in addresses:
            session = await IscsiSession.connect("127.0.0.1", int(address.rpartition(":")[2]))
            assert [await capacity(session, lun) for lun in (0, 1)] == [(16384, 512), (32768, 512)]
            await session.logout()


@pytest.mark.slow
async def test_volume_in_a_sparse_file_keeps_its_data(tmp_path: Path) -> None:
    file = tmp_path / "state" / "disk.img"
    arguments = (*ANY, "--state-dir", str(tmp_path / "state"), "--volume", "64MiB,name=disk,block=4096")
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        assert (await session.execute(0, write_cdb(3, 1), b"kept" * 1024)).status == 0
        await session.logout()
    assert file.stat().st_size == 64 << 20 and file.stat().st_blocks * 512 < 1 << 20
    assert file.read_bytes()[3 * 4096 : 4 * 4096] == b"kept" * 1024
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        outcome = await session.execute(0, read_cdb(3), b"", 4096)
        assert outcome.data_in == b"kept" * 1024
        await session.logout()


@pytest.mark.parametrize(
    ("command", "flags"),
    [
        ("serve", "--config --portal --volume --iqn --state-dir --broker --log-level"),
        ("shim", "--listen --array --deadline --broker --name --quiet"),
        ("status", "--array --timeout-seconds --watch --verbose --json"),
        ("pair", "split resync swap takeover throttle wait"),
        ("cci", "paircreate pairsplit pairresync pairdisplay pairvolchk paircurchk pairevtwait horctakeover"),
        (
            "",
            "serve shim run init join health status events volume host snapshot pair site witness config fault job cci",
        ),
    ],
)
def test_help_mentions_every_flag(command: str, flags: str) -> None:
    result = run("--help", command=command.split())
    assert (result.returncode, result.stderr) == (0, "")
    for flag in flags.split():
        assert flag in result.stdout


# Shutdown


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
async def test_signal_stops_the_array(number: signal.Signals, tmp_path: Path) -> None:
    async with running_array(tmp_path) as array:
        assert await array.end_by(number) < STOP_SECONDS


async def _keep_writing(session: IscsiSession, lba: int, done: list[int]) -> None:
    with suppress(SessionError):
        while True:
            outcome = await session.execute(0, write_cdb(lba, 64), bytes(64 * 512))
            assert outcome.status == 0
            done.append(lba)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
async def test_signal_stops_the_array_with_writes_in_flight(number: signal.Signals, tmp_path: Path) -> None:
    arguments = (*ANY, "--volume", f"64MiB,file={tmp_path / 'disk.img'}")
    async with running_array(tmp_path, *arguments) as array:
        sessions = [await array.connect(isid=bytes([0x80, 0, 0, 0, 0, index])) for index in range(4)]
        done: list[int] = []
        writers = [
            asyncio.create_task(_keep_writing(session, 64 * (4 * index + part), done))
            for index, session in enumerate(sessions)
            for part in range(4)
        ]
        await wait_until(lambda: len(done) > 100, what="writes in flight")
        assert await array.end_by(number) < STOP_SECONDS
        await asyncio.wait_for(asyncio.gather(*writers), 5)


async def test_signal_stops_the_array_while_an_initiator_is_not_reading(tmp_path: Path) -> None:
    async with running_array(tmp_path) as array, RawInitiator.connection(array.address) as initiator:
        await initiator.log_in(array.iqn)
        read = ScsiCommandPdu(read=True, lun=lun_to_bytes(0), cdb=read_cdb(0, 8192).ljust(16, b"\0"))
        for _ in range(32):  # 4 MiB each, which exceeds the socket buffers
            initiator.command(read, expected_data_transfer_length=4 << 20)
        await initiator.receive()
        initiator.pause()
        assert await array.end_by(signal.SIGTERM) < STOP_SECONDS


# Invalid command lines


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        ("", ["--volume"]),
        ("--volume 0", ["--volume 0"]),
        ("--volume 12XB", ["12XB"]),
        ("--volume many", ["'many'"]),
        ("--volume 2000PiB", ["2000PiB"]),
        ("--volume 1000", ["1000", "512"]),
        ("--volume 1MiB,block=1024", ["1024", "4096"]),
        ("--volume 1MiB,blocks=512", ["'blocks=512'"]),
        ("--volume 1MiB,file=", ["'file='"]),
        ("--volume 1MiB,name=a/b", ["'a/b'"]),
        ("--volume 1MiB --iqn disk", ["--iqn", "'disk'"]),
        ("--volume 1MiB --iqn iqn.2026-11.org.example:a/b", ["--iqn", "a/b"]),
        ("--volume 1MiB --portal 127.0.0.1", ["--portal", "'127.0.0.1'"]),
        ("--volume 1MiB --portal 127.0.0.1:65536", ["--portal", "65536"]),
        ("--volume 1MiB --portal a..b:3260", ["--portal", "a..b"]),
        ("--volume 1MiB --portal 192.0.2.1:0", ["192.0.2.1:0"]),
        ("--volume 1MiB --broker http://here", ["--broker", "http://here"]),
        ("--volume 1MiB --log-level loud", ["--log-level", "'loud'"]),
        ("--volume 1MiB --colour", ["--colour"]),
        ("--volume", ["--volume"]),
        ("--config /nonexistent/site.toml", ["/nonexistent/site.toml", "No such file"]),
        ("--config /", ["/", "directory"]),
    ],
)
def test_invalid_arguments_are_rejected(arguments: str, parts: list[str], refused: Refused) -> None:
    refused(arguments.split(), parts)


def test_invalid_arguments_are_rejected_in_a_subprocess() -> None:
    assert_user_error(["--volume", "many"], "'many'")
    assert_user_error(["--volume"], "--volume")


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_port_in_use_is_a_user_error(taken_port: int) -> None:
    assert_user_error(["--volume", "1MiB", "--portal", f"127.0.0.1:{taken_port}"], f"127.0.0.1:{taken_port}", "in use")


@pytest.mark.system  # many containers have no privileged ports
def test_privileged_port_is_a_user_error() -> None:
    assert_user_error_without_privileges(["--volume", "1MiB", "--portal", "127.0.0.1:1"], "127.0.0.1:1", "ermission")


@pytest.mark.sample("all")
@pytest.mark.parametrize(
    ("make", "name", "reason"),
    [
        (lambda path: path.mkdir(), "disk.img", "not a regular file"),
        (lambda path: path.touch(), "disk.img/below", "directory"),
        (lambda path: None, "nowhere/disk.img", "no such directory"),
        (lambda path: (path.write_bytes(bytes(1 << 20)), path.chmod(0o444)), "disk.img", "read-only"),
        (lambda path: path.parent.chmod(0o555), "disk.img", "read-only"),
        (lambda path: path.write_bytes(bytes(4096)), "disk.img", "4096 bytes"),
        (lambda path: path.symlink_to("/dev/full"), "disk.img", "not a regular file"),
    ],
    ids=["directory", "below-a-file", "no-directory", "read-only-file", "read-only-directory", "other-size", "device"],
)
def test_unusable_volume_file_is_a_user_error(
    make: Callable[[Path], object], name: str, reason: str, tmp_path: Path
) -> None:
    make(tmp_path / "disk.img")
    check = assert_user_error_without_privileges if reason == "read-only" else assert_user_error
    check([*ANY, "--volume", f"1MiB,file={tmp_path / name}"], str(tmp_path / name), reason)


async def test_volume_file_in_use_by_another_array_is_rejected(tmp_path: Path) -> None:
    arguments = (*ANY, "--volume", f"1MiB,file={tmp_path / 'disk.img'}")
    async with running_array(tmp_path, *arguments) as array:
        assert_user_error(arguments, "disk.img", "another array")
        await array.assert_serving()


def test_state_directory_that_is_a_file_is_rejected(tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.touch()
    assert_user_error([*ANY, "--volume", "1MiB", "--state-dir", str(state)], str(state), "not a directory")


@pytest.mark.sample("all")
def test_read_only_state_directory_is_rejected(tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir(mode=0o555)
    assert_user_error_without_privileges([*ANY, "--volume", "1MiB", "--state-dir", str(state)], str(state))


def test_corrupt_metadata_database_is_a_user_error(tmp_path: Path) -> None:
    (tmp_path / "metadata.sqlite").write_bytes(b"no database" * 100)
    assert_user_error([*ANY, "--volume", "1MiB", "--state-dir", str(tmp_path)], "metadata.sqlite", "not a database")


def test_full_standard_output_is_a_user_error() -> None:
    with open("/dev/full", "w") as full:
        arguments = [sys.executable, "-m", "target", "serve", *ANY, "--volume", "1MiB"]
        result = subprocess.run(arguments, stdout=full, stderr=subprocess.PIPE, text=True, timeout=20)
    assert result.stderr == "pairvol: standard output: No space left on device; redirect it to a writable file\n"
    assert result.returncode == 2


# Invalid configuration files


@dataclass
class Site:
    """A valid configuration, which a test makes invalid by replacing text."""

    directory: Path

    @property
    def text(self) -> str:
        return f"""
[array]
iqn = "iqn.2026-11.org.pairvol:site"
serial = "30096"
state_dir = "{self.directory / "state"}"
portals = ["127.0.0.1:0"]
[remote_copy]
listen = "127.0.0.1:{free_port()}"
peer = "127.0.0.1:1"
peer_serial = "30095"
[[volumes]]
name = "quorum"
lun = 0
size = "4MiB"
file = "quorum.img"
quorum = true
[[volumes]]
name = "data"
lun = 1
size = "4MiB"
file = "data.img"
[[pairs]]
name = "quorum0"
volume = "quorum"
fence = "data"
"""

    def with_replacement(self, before: str, after: str) -> list[str]:
        """Write the configuration with ``before`` replaced by ``after``, and return the arguments that load it."""
        text = self.text
        assert text.count(before) == 1
        return self.arguments(text.replace(before, after))

    def arguments(self, text: str) -> list[str]:
        file = self.directory / "site.toml"
        file.write_text(text)
        return ["--config", str(file)]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


async def test_unmodified_test_configuration_is_valid(site: Site, tmp_path: Path) -> None:
    async with running_array(tmp_path, *site.arguments(site.text)) as array:
        assert [url.rpartition("/")[2] for url in array.urls] == ["0", "1"]


@pytest.mark.parametrize(
    ("before", "after", "parts"),
    [
        ("[array]", "[array", ["not TOML"]),
        ("[array]", "deep = " + "[" * 5000 + "\n[array]", ["not TOML"]),
        ("[array]", "[arrays]", ["arrays is not a known key", "did you mean array?"]),
        ('[array]\niqn = "iqn.2026-11.org.pairvol:site"', "[array]\niqn = 5", ["array.iqn = 5", "text"]),
        ("iqn.2026-11.org.pairvol:site", "site", ["array.iqn", "'site'"]),
        ('serial = "30096"', 'serial = "96"', ["array.serial", "'96'", "digits"]),
        ('portals = ["127.0.0.1:0"]', 'portals = "127.0.0.1:0"', ["array.portals", "list"]),
        ('portals = ["127.0.0.1:0"]', 'portals = ["here"]', ["array.portals", "'here'"]),
        ('portals = ["127.0.0.1:0"]', "portals = []", ["array.portals"]),
        ("[array]", "[array]\ncolour = 1", ["array.colour", "not a known key"]),
        ("[array]", "colour = 1\n[array]", ["colour", "not a known key"]),
        ('file = "data.img"', 'file = "data.img"\nsiez = "1MiB"', ["volumes[1].siez", "not a known key"]),
        ("lun = 1", "lun = 0", ["volumes[1].lun = 0", "twice"]),
        ("lun = 1", "lun = 16384", ["volumes[1].lun = 16384"]),
        ('name = "data"', 'name = "quorum"', ["volumes[1].name = 'quorum'", "twice"]),
        ('file = "data.img"', 'file = "quorum.img"', ["volumes[1].file = 'quorum.img'", "twice"]),
        ('size = "4MiB"\nfile = "data.img"', 'size = "4 many"', ["volumes[1].size", "4 many"]),
        ('size = "4MiB"\nfile = "data.img"', "", ["volumes[1].size", "missing"]),
        ('size = "4MiB"\nfile = "data.img"', 'file = "data.img"', ["data.img", "size"]),
        ('size = "4MiB"\nfile = "data.img"', 'size = "5TiB"\nfile = "data.img"\nblock = 520', ["block", "520"]),
        ("quorum = true", "quorum = 1", ["volumes[0].quorum = 1", "true or false"]),
        ('volume = "quorum"', 'volume = "quorun"', ["pairs[0].volume = 'quorun'"]),
        ('name = "quorum0"', 'name = "../quorum0"', ["pairs[0].name", "'../quorum0'"]),
        ('fence = "data"', 'fence = "high"', ["pairs[0].fence = 'high'"]),
        ('fence = "data"', '[[pairs]]\nname = "other"\nvolume = "quorum"', ["pairs[1].volume", "two pairs"]),
        ('file = "quorum.img"', "memory = true", ["pairs[0].volume", "memory"]),
        ('size = "4MiB"\nfile = "quorum.img"', 'size = "13TiB"\nfile = "quorum.img"', ["quorum", "limit"]),
        ('peer_serial = "30095"', 'peer_serial = "30096"', ["remote_copy.peer_serial = '30096'"]),
        ('peer_serial = "30095"', "", ["remote_copy.peer_serial", "missing"]),
        ("[remote_copy]", "[events]", ["events"]),
    ],
)
def test_invalid_configuration_is_rejected(
    before: str, after: str, parts: list[str], site: Site, refused: Refused
) -> None:
    refused(site.with_replacement(before, after), parts)


def test_invalid_configuration_is_rejected_in_a_subprocess(site: Site) -> None:
    assert_user_error(site.with_replacement("[array]", "[array"), "site.toml", "not TOML")


def test_pairs_without_a_remote_copy_section_are_rejected(site: Site) -> None:
    before, _, after = site.text.partition("[remote_copy]")
    assert_user_error(site.arguments(before + "[[volumes]]" + after.partition("[[volumes]]")[2]), "[remote_copy]")


def test_pairs_without_a_state_directory_are_rejected(site: Site) -> None:
    text = "\n".join(line for line in site.text.splitlines() if not line.startswith("state_dir"))
    assert_user_error(site.arguments(text), "array.state_dir", "missing")


def test_volume_option_with_a_configuration_file_is_rejected(site: Site) -> None:
    assert_user_error([*site.arguments(site.text), "--volume", "1MiB"], "--volume", "--config")


def test_only_portal_in_use_is_a_user_error(site: Site, taken_port: int) -> None:
    text = re.sub(r"(?m)^portals = .*", f'portals = ["127.0.0.1:{taken_port}"]', site.text)
    assert_user_error(site.arguments(text), f"127.0.0.1:{taken_port}", "in use")


async def test_state_directory_of_another_serial_is_rejected(site: Site, tmp_path: Path) -> None:
    async with running_array(tmp_path, *site.arguments(site.text)):
        pass
    assert_user_error(site.with_replacement('serial = "30096"', 'serial = "30097"'), "30096", "30097", "belongs")


@pytest.mark.slow
async def test_volume_may_be_resized_before_its_pair_is_created(site: Site, tmp_path: Path) -> None:
    async with running_array(tmp_path, *site.arguments(site.text)):
        pass
    (tmp_path / "state" / "quorum.img").write_bytes(b"")
    arguments = site.with_replacement('size = "4MiB"\nfile = "quorum.img"', 'size = "1GiB"\nfile = "quorum.img"')
    async with running_array(tmp_path, *arguments) as array:  # it serves no host until it has reached its peer
        assert (tmp_path / "state" / "quorum.img").stat().st_size == 1 << 30
        assert "is offline" not in array.log


async def test_two_arrays_run_side_by_side(tmp_path: Path) -> None:
    async with running_array(tmp_path, name="one") as one, running_array(tmp_path, name="two") as two:
        assert one.address != two.address
        await ArrayProcess.assert_serving(one)
        await two.assert_serving()


def test_misspelled_option_gets_a_suggestion() -> None:
    assert_user_error(["--protal", "127.0.0.1:0", "--volume", "1M"], ": did you mean --portal?")
    assert_user_error([*ANY, "--volume", "1M,blok=512"], "'blok=512' is not one of ", ": did you mean block?")
    assert_user_error([*ANY, "--volume", "1M", "--access", "initator=x"], ": did you mean initiator?")


@pytest.mark.parametrize("name", sorted(find_examples()))
def test_every_example_is_a_valid_configuration(name: str, tmp_path: Path) -> None:
    printed = run(name, command=("config", "example")).stdout
    assert printed.startswith("# ")
    assert parse_config(printed, str(tmp_path / "array.toml")).volumes


def test_version() -> None:
    assert run("--version", command=()).stdout.endswith(f" {VERSION}\n")


async def test_cli_fault_requires_allow_faults(tmp_path: Path) -> None:
    """Injected faults affect every host that uses the volume, so they are disabled by default."""
    async with running_array(tmp_path, *ANY, "--volume", "64MiB") as array:
        refused = await cli(array, "fault", "0", "busy")
        assert (refused.returncode, refused.stderr) == (
            2,
            "pairvol: fault: fault injection is disabled; start the array with --allow-faults\n",
        )
        assert "refused: fault injection is disabled; it needs an array that runs with --allow-faults" in array.log
    async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--allow-faults") as array:
        session = await array.connect()
        assert (await cli(array, "fault", "0", "busy,times=1", "full")).returncode == 0
        statuses = [(await session.execute(0, write_cdb(0, 1), bytes(512))).status for _ in range(2)]
        assert statuses == [ScsiStatus.BUSY, ScsiStatus.CHECK_CONDITION]
        listed = await cli(array, "fault", "0")
        assert listed.stdout == "busy,times=1: 1 hits, ended\nfull: 1 hits\n"
        assert "could never fire" in (await cli(array, "fault", "0", "busy,port=9")).stderr
        assert (await cli(array, "fault", "0", "none")).returncode == 0
        assert (await session.execute(0, write_cdb(0, 1), bytes(512))).status == ScsiStatus.GOOD
        wrong = await cli(array, "fault", "0", "fial")
        assert wrong.returncode == 2 and "invalid fault kind 'fial'; use fail, full" in wrong.stderr
        await session.logout()


async def test_fault_selects_the_volume_by_name_before_lun(tmp_path: Path) -> None:
    volumes = "--volume", "1M,name=db", "--volume", "1M,name=log", "--volume", "1M,name=0"
    async with running_array(tmp_path, *ANY, *volumes, "--allow-faults") as array:
        session = await array.connect()
        for lun in range(3):
            await session.execute(lun, TEST_UNIT_READY)  # a unit attention
        for name in ("log", "0"):
            assert (await cli(array, "fault", name, "busy,on=TEST UNIT READY")).returncode == 0
        assert (await cli(array, "fault", "db", "busy,on=TEST UNIT READY", "--dry-run")).returncode == 0
        statuses = [(await session.execute(lun, TEST_UNIT_READY)).status for lun in range(3)]
        assert [status == ScsiStatus.BUSY for status in statuses] == [False, True, True]
        assert json.loads((await cli(array, "fault", "log", "--json")).stdout)["hits"] == [1]
        unknown = await cli(array, "fault", "logs", "busy")
        assert unknown.returncode == 2 and "there is no volume logs: did you mean log?" in unknown.stderr
        await session.logout()


@pytest.mark.slow
async def test_array_report_counts_io_and_respects_lun_masks(tmp_path: Path) -> None:
    """The counters include commands on the fast path and on the general path."""
    operator = "initiator=iqn.2026-11.org.pairvol:admin"
    arguments = [*ANY, "--volume", f"64MiB,file={tmp_path}/a", "--volume", "1GiB"]
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        before = json.loads((await cli(array, "status", "-v", "--json")).stdout)["array"]
        for flags in (0, 8):
            await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 0, 8, flags), bytes(4096))
            await session.execute(0, encode_block_cdb(OperationCode.READ_10, 0, 8, flags), b"", 4096)
        after = json.loads((await cli(array, "status", "-v", "--json")).stdout)["array"]
        counts = [[unit[key] for key in ("reads", "read_bytes", "writes", "written_bytes")] for unit in after["units"]]
        assert counts == [[2, 8192, 2, 8192], [0, 0, 0, 0]]
        assert (
            before["units"][0]["backing_store"] == f"{tmp_path}/a" and before["units"][1]["backing_store"] == "memory"
        )
        assert {each["initiator"] for each in after["sessions"]} == {HOST, "iqn.2026-11.org.pairvol:admin"}
        await session.logout()
    async with running_array(tmp_path, *arguments, "--access", f"{operator},lun=1,admin", "--access", "lun=0") as array:
        session = await array.connect()
        seen = json.loads((await cli(array, "status", "-v", "--json")).stdout)["array"]
        assert [unit["lun"] for unit in seen["units"]] == [1]
        assert [each["initiator"] for each in seen["sessions"]] == ["iqn.2026-11.org.pairvol:admin"]
        await session.logout()


async def cli(array: ArrayProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    host, port = array.address
    return await asyncio.to_thread(run, "-a", f"iscsi://{host}:{port}", *arguments, command=())
