"""The peer's frames are handled in arrival order, also around a step that the pairs' handshakes must wait for."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from storage_model.options.address import Address
from storage_model.process.listening_sockets import ListeningSockets
from storage_model.protocol.hello_frames import Hello, PairsUpdate
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.site_names import SiteNames
from storage_model.volume import MediumFailure
from target.array.peering.peer import Peer
from target.array.peering.shared_target import SharedTarget
from target.configuration.remote_copy import RemoteCopyConfig
from target.replication.link.rpc import reject_call
from target.replication.witness.store import NoWitness
from target.scsi.unit.alua import TargetPortGroups
from target.state.metadata_store import MetadataStore

pytestmark = pytest.mark.sample("one case")

NEW_PEER = Hello("30095", "30096", (), identity="5a" * 16)
FRAMES = 20


class HeldStore(MetadataStore):
    """A store in which the peer's identity is saved, or fails to be, when the test resolves ``saved``."""

    saved: asyncio.Future[None]

    async def save_peer_identity(self, peer_serial: str, identity: str) -> None:
        await self.saved


@pytest.fixture
async def store() -> AsyncIterator[HeldStore]:
    store = HeldStore(None, "30096")
    store.saved = asyncio.get_running_loop().create_future()
    yield store
    store.close()


@pytest.fixture
async def peer(store: HeldStore) -> AsyncIterator[Peer]:
    """An array at its first contact with the peer. The test delivers the link's events."""
    config = RemoteCopyConfig(listen=Address("127.0.0.1", 0), peer=Address("127.0.0.1", 1), peer_serial="30095")
    peer = Peer(
        SiteNames("30096", "", "30095"),
        config,
        store,
        None,
        TargetPortGroups([2]),
        TargetPortGroups([1]),
        SharedTarget("iqn.2026-11.org.example:b", "30095", store, {}),
        NoWitness(),
        reject_call,
        lambda: None,
        lambda: None,
        AsyncMock(),
        ListeningSockets(),
    )
    peer.link.on_connected(NEW_PEER)
    yield peer
    await peer.stop()


async def deliver_one_per_iteration(peer: Peer, frames: list[Frame]) -> list[int]:
    """Start a handler for one frame in each event-loop iteration. Return the frames' indexes in order of completion."""
    handled: list[int] = []

    async def handle(index: int) -> None:
        await peer.link.on_frame(frames[index])
        handled.append(index)

    async with asyncio.TaskGroup() as handlers:
        for index in range(len(frames)):
            handlers.create_task(handle(index))
            await asyncio.sleep(0)
    return handled


@pytest.mark.parametrize("pairs_frames", [(), (2,), (2, 3), (9, 14)])
async def test_later_frame_does_not_overtake_waiting_ones(
    peer: Peer, store: HeldStore, pairs_frames: tuple[int, ...]
) -> None:
    """If the last PAIR_STATUS of a batch overtook the others, their pairs would stay disconnected."""
    frames = [
        PairsUpdate((), ()).to_frame() if index in pairs_frames else Frame(FrameType.HEALTH) for index in range(FRAMES)
    ]
    delivery = asyncio.create_task(deliver_one_per_iteration(peer, frames))
    for _ in range(5):
        await asyncio.sleep(0)
    store.saved.set_result(None)
    assert await delivery == list(range(FRAMES))


async def test_waiting_frames_are_admitted_together(peer: Peer, store: HeldStore) -> None:
    """If one frame were admitted per iteration, a busy link would stay at that rate."""
    handlers = []
    for iteration in range(FRAMES):
        if iteration == 5:
            store.saved.set_result(None)
        handlers += [asyncio.ensure_future(peer.link.on_frame(Frame(FrameType.HEALTH))) for _ in range(8)]
        await asyncio.sleep(0)
    backlog = sum(not handler.done() for handler in handlers)
    await asyncio.gather(*handlers)
    assert backlog <= 2 * 8, "only the frames of the last two iterations"


async def test_link_loss_does_not_overtake_waiting_frames(peer: Peer, store: HeldStore) -> None:
    frames = [PairsUpdate((), ()).to_frame(), Frame(FrameType.HEALTH, payload=b"facts")]
    events = asyncio.gather(*map(peer.link.on_frame, frames), peer.link.on_disconnected("cable cut"))
    await asyncio.sleep(0)
    store.saved.set_result(None)
    await events
    assert (peer.rpc, peer.received_facts) == (None, b"")


async def test_failed_save_rejects_frames_until_the_link_is_down(peer: Peer, store: HeldStore) -> None:
    store.saved.set_exception(MediumFailure("no space left"))
    for _ in range(2):
        with pytest.raises(MediumFailure):
            await peer.link.on_frame(Frame(FrameType.HEALTH, payload=b"early"))
    await peer.link.on_disconnected("disk failure")

    store.saved = asyncio.get_running_loop().create_future()
    store.saved.set_result(None)
    peer.link.on_connected(NEW_PEER)
    await peer.link.on_frame(Frame(FrameType.HEALTH, payload=b"facts"))
    assert peer.received_facts == b"facts"
