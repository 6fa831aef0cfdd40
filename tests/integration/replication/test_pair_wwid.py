"""The two volumes of a pair share one WWID while they are paired, and at no other time."""

import shutil
import signal
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction
from target.testing.harness.waiting import wait_until
from tests.support.array_process import identity
from tests.support.cdbs import pr_in_cdb, pr_out_cdb, write_cdb
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.management import manage
from tests.support.operated_array import OPERATOR, sense_of

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:host"
NOT_SUPPORTED = (0x5, 0x2500)
DATA = bytes(512)
KEY = b"a key of"
APTPL = 1
REGISTER = pr_out_cdb(PrOutAction.REGISTER)
READ_KEYS = pr_in_cdb(PrInAction.READ_KEYS, 64)


async def disk(array: ArrayUnderTest, lun: int = 0) -> tuple[object, ...]:
    """Return the identity of the logical unit as a new session sees it."""
    session = await array.connect(HOST)
    found = await identity(session, lun)
    await session.logout()
    return found


async def write(session: IscsiSession) -> tuple[int, int] | None:
    """Write one block, retrying unit attentions. Return the sense key and ASC/ASCQ, or None for GOOD."""
    while True:
        outcome = await session.execute(0, write_cdb(0, 1), DATA)
        if outcome.status == 0:
            return None
        if sense_of(outcome)[0] != 0x6:
            return sense_of(outcome)


async def take_over_stale_replica(arrays: HandWrittenSites) -> None:
    """Let array A write alone and die, and force a takeover at array B."""
    await arrays.a.control(0, PairOut.SPLIT)
    assert (await arrays.a.write(0, 0, DATA)).status == 0
    await restart(arrays.b)
    await arrays.linked()  # the handshake shows that the replica at B is stale
    await arrays.a.kill()
    await restart(arrays.b)
    await arrays.b.control(0, PairOut.TAKEOVER, PairOption.FORCE)


async def test_volumes_share_a_wwid_only_while_paired(arrays: HandWrittenSites) -> None:
    first = await disk(arrays.a)
    second = await disk(arrays.b)
    assert first != second
    await arrays.create()
    assert await disk(arrays.a) == await disk(arrays.b) == first, "the P-VOL's WWID"
    await arrays.a.control(0, PairOut.DELETE)
    assert await disk(arrays.a) == first and await disk(arrays.b) == second


async def test_host_must_be_reattached_before_writing_to_a_volume_whose_wwid_changed(arrays: HandWrittenSites) -> None:
    """The volume no longer holds the file system that the host has mounted."""
    at_a = await arrays.a.connect(HOST)
    at_b = await arrays.b.connect(HOST)
    assert await write(at_a) is await write(at_b) is None
    await arrays.a.control(0, PairOut.CREATE, PairOption.OVERWRITE)
    await arrays.mirroring()
    assert await write(at_a) is None
    assert await write(at_b) == await write(at_b) == NOT_SUPPORTED
    assert (await arrays.a.status(0)).stale_lun_sessions == 0
    assert (await arrays.b.status(0)).stale_lun_sessions == 1
    await arrays.b.reattach(HOST)
    assert (await arrays.b.status(0)).stale_lun_sessions == 0
    assert await write(at_b) != NOT_SUPPORTED, "the S-VOL's usual rejection"
    await arrays.a.control(0, PairOut.DELETE)
    assert await write(at_a) is None
    assert await write(at_b) == NOT_SUPPORTED
    await arrays.b.reattach(HOST)
    assert await write(at_b) is None


@pytest.mark.parametrize("logs_out", [False, True])
async def test_host_of_the_lost_array_is_rejected_after_a_stale_takeover(
    arrays: HandWrittenSites, logs_out: bool
) -> None:
    """The host has never used array B, which knows it only from array A, and has restarted since."""
    await arrays.create()
    at_a = await arrays.a.connect(HOST)
    assert await write(at_a) is None
    if logs_out:
        await at_a.logout()
    await take_over_stale_replica(arrays)
    at_b = await arrays.b.connect(HOST)
    await identity(at_b, 0)
    assert await write(at_b) == (None if logs_out else NOT_SUPPORTED)
    await arrays.b.reattach(HOST)
    assert await write(at_b) is None


async def test_stale_takeover_rejects_the_known_hosts_that_a_pattern_admits(arrays: HandWrittenSites) -> None:
    """The host had logged out, but may have logged in at array A again without the knowledge of array B."""
    rules = f'[[access]]\ninitiator = "{OPERATOR}"\nadmin = true\n[[access]]\ninitiator = "iqn.2026-11.org.example:*"\n'
    arrays.b.config.write_text(arrays.b.config.read_text() + rules)
    await arrays.create()
    await disk(arrays.a)
    await take_over_stale_replica(arrays)
    assert await write(await arrays.b.connect(HOST)) == NOT_SUPPORTED
    assert await write(await arrays.b.connect("iqn.2026-11.org.example:recovery")) is None


async def test_logout_ends_the_attachment_at_the_former_peer_too(arrays: HandWrittenSites) -> None:
    """Array B cannot report its own logout, because the pair no longer exists."""
    await arrays.create()
    at_b = await arrays.b.connect(HOST)
    await identity(at_b, 0)
    at_a = await arrays.a.connect(HOST)
    assert await write(at_a) is None
    await arrays.a.control(0, PairOut.DELETE)
    await at_b.logout()
    await at_a.logout()
    await manage(arrays.a.state, "snapshot create", name="data", snapshot="good")
    await manage(arrays.a.state, "snapshot restore", name="data", snapshot="good", force=True)
    assert await write(await arrays.a.connect(HOST)) is None


@pytest.mark.slow
@pytest.mark.parametrize("also", ["state lost", "state and volume lost"])
async def test_array_that_lost_its_state_serves_a_different_wwid(tmp_path: Path, also: str) -> None:
    """Otherwise multipath software would merge its stale or empty volume with the peer's disk."""
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        await arrays.create()
        good = await disk(arrays.a)
        await arrays.cut()
        await arrays.b.stop()
        kept = arrays.b.state / "data.vol"
        shutil.copy2(kept, tmp_path / "kept")
        shutil.rmtree(arrays.b.state)
        if also == "state lost":
            arrays.b.state.mkdir(mode=0o700)
            shutil.copy2(tmp_path / "kept", kept)
        await arrays.b.start()
        assert await disk(arrays.a) == good != await disk(arrays.b)


async def swap_and_delete(arrays: HandWrittenSites) -> tuple[object, ...]:
    """Create the pair, swap the P-VOL to array B and delete the pair. Return the identity that hosts know."""
    await arrays.create()
    known = await disk(arrays.a)
    await arrays.b.control(0, PairOut.SPLIT)
    await arrays.b.until(0, PairState.PSUS)
    await arrays.b.control(0, PairOut.SWAP_RESYNC)
    await arrays.mirroring()
    await arrays.b.control(0, PairOut.DELETE)
    return known


async def restart(*arrays: ArrayUnderTest) -> None:
    for array in arrays:
        await array.stop()
    for array in arrays:
        await array.start()


async def reload(array: ArrayUnderTest, text: str) -> None:
    array.config.write_text(text)
    before = len(array.log)
    array.process.send_signal(signal.SIGHUP)
    answer = await wait_until(lambda: array.log[before:].partition("onfiguration ")[2], what="an answer to SIGHUP")
    assert "refused" not in answer


@pytest.mark.slow
async def test_volumes_of_a_deleted_pair_keep_their_wwids(arrays: HandWrittenSites) -> None:
    """This also holds without the [[pairs]] section. Otherwise the former P-VOL would serve stale data as the disk."""
    known = await swap_and_delete(arrays)
    left = await disk(arrays.a)
    assert await disk(arrays.b) == known != left
    with_pair = [array.config.read_text() for array in (arrays.a, arrays.b)]
    for array, text in zip((arrays.a, arrays.b), with_pair, strict=True):
        array.config.write_text(text.partition("[[pairs]]")[0])
    await restart(arrays.a, arrays.b)
    assert (await disk(arrays.a), await disk(arrays.b)) == (left, known)
    assert (await arrays.b.execute(0, REGISTER, bytes(8) + KEY + bytes((0, 0, 0, 0, APTPL, 0, 0, 0)))).status == 0
    await restart(arrays.a, arrays.b)
    assert (await disk(arrays.a), await disk(arrays.b)) == (left, known)
    assert KEY in (await arrays.b.execute(0, READ_KEYS, data_in_length=64)).data_in, "it is the same unit"
    for array, disk_there in ((arrays.a, left), (arrays.b, known)):
        alone = array.config.read_text()
        await reload(array, alone.partition("[[volumes]]")[0])
        await reload(array, alone)
        assert await disk(array) == disk_there

    for array, text in zip((arrays.a, arrays.b), with_pair, strict=True):
        array.config.write_text(text.replace('"data"', '"again"'))
    await restart(arrays.b, arrays.a)
    await arrays.linked()
    await arrays.b.control(0, PairOut.CREATE)
    await arrays.mirroring()
    assert await disk(arrays.a) == await disk(arrays.b) == known, "another pair, of the disk that hosts know"
    await arrays.b.control(0, PairOut.DELETE)
    assert (await disk(arrays.a), await disk(arrays.b)) == (left, known)


async def test_volume_that_replaces_one_of_a_deleted_pair_gets_a_new_wwid(arrays: HandWrittenSites) -> None:
    """The original volume is still served at another LUN, and multipath software would merge the two."""
    known = await swap_and_delete(arrays)
    left = await disk(arrays.a)
    text = arrays.b.config.read_text().replace("data.vol", "new.vol")
    arrays.b.config.write_text(text + '[[volumes]]\nname = "old"\nlun = 1\nsize = "4MiB"\nfile = "data.vol"\n')
    await restart(arrays.b)
    await arrays.linked()
    new = await disk(arrays.b)
    assert new not in (known, left)
    assert (await disk(arrays.a), await disk(arrays.b, 1)) == (left, known)
    await arrays.b.control(0, PairOut.CREATE)
    await arrays.mirroring()
    assert await disk(arrays.a) == await disk(arrays.b) == new
    await arrays.b.control(0, PairOut.DELETE)
    assert (await disk(arrays.b), await disk(arrays.b, 1)) == (new, known)
    assert await disk(arrays.a) not in (new, known)


@pytest.mark.slow
async def test_cci_prints_the_steps_of_the_hosts_after_a_change_of_the_wwid(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        await arrays.create()
        await arrays.a.control(0, PairOut.SPLIT)
        await arrays.a.write(0, 0, DATA)
        status, output, error = await cli(arrays.b.port, "cci", "pairresync", "data", "--good", "s", "--wait")
        assert status == 0 and "WWID" not in output
        assert "volume data: the WWID has changed" in error and "pairvol host reattach" in error
