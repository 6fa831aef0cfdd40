"""While a resync from the S-VOL is in doubt, the P-VOL rejects writes, because the resync could overwrite them."""

import asyncio

import pytest

from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import NotReady
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("lost", ["proposal", "answer"])
@pytest.mark.parametrize("state", [PairState.PSUS, PairState.PSUE])
async def test_p_vol_rejects_writes_while_resync_from_s_vol_is_in_doubt(state: PairState, lost: str) -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        if state is PairState.PSUS:
            await pair.a.do(PairVerb.SPLIT)
        else:
            await pair.disconnect()
            await pair.connect()
        await pair.until(state)
        assert await pair.a.write(0, "given up")
        at = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(pair.wire)
        pair.wire.cut_at(at, delivered=False)
        assert await refusal(pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL)) is Refusal.NO_VOTE
        with pytest.raises(NotReady, match="resync source is in doubt"):
            await pair.a.write(300, "not to be lost")
        assert await pair.a.read(0) == "given up", "reads continue until the peer reconnects"
        await pair.connect()
        if lost == "answer":  # the peer committed the resync, and the link loss suspended it
            await pair.recover()
        assert await pair.a.read(0) == await pair.a.read(300) == ""
        assert await pair.a.write(300, "at both")
        pair.check_agreement()


async def test_all_p_vols_of_group_reject_writes_while_resync_is_in_doubt() -> None:
    async with Group() as group:
        await group.suspend()
        group.wire.cut_at(answers_proposal(group.wire), delivered=False)
        assert await refusal(group.a.do(PairVerb.RECOVER, good_side=Side.S_VOL)) is Refusal.NO_VOTE
        for member in group.a.members.values():
            with pytest.raises(NotReady):
                await member.write(0, "not to be lost")


async def test_swap_committed_on_closed_connection_does_not_copy_before_next_handshake() -> None:
    """This would deadlock: the copy's reads wait for the handshake, which waits for the copy to leave the gate."""
    async with Pair(quorum=False) as pair:
        await pair.arm()
        assert await pair.a.write(0, "alone")
        pair.b.state_dir.running.clear()
        swapping = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RESYNC)))
        await pair.until_proposed()
        await pair.quiet()
        await pair.disconnect()
        await pair.connect()
        pair.b.state_dir.running.set()
        await swapping
        await pair.quiet()
        assert {pair.a.replica.state, pair.b.replica.state} == {PairState.PSUE}
        assert not pair.a.replica.host_gate.close_count and not pair.b.replica.host_gate.close_count
        await pair.recover()
        pair.check_agreement()
