"""Hosts that send PERSISTENT RESERVE IN and OUT to an in-memory pair, and checks of the reservation invariants."""

from dataclasses import dataclass
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole, PairState
from storage_model.reservations.persistent import PersistentReservation, ReservationType
from storage_model.reservations.replicated import ReservationUpdate, target_port_offset, translate_ports
from storage_model.reservations.unit import Exclusion
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.cdbs import READ_CAPACITY_10, pr_in_cdb, pr_out_cdb
from tests.support.two_sites.array import Site
from tests.support.virtual_time import assert_always

GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
UNREACHABLE = (2, 0x8010)
IN_DOUBT = (2, 0x8011)
NO_VOTE = (2, 0x8012)
NOT_CURRENT = (2, 0x0400)
PATH_UNAVAILABLE = (2, 0x040C)

type Answer = ScsiStatus | tuple[int, int]
"""A status, or the sense key and ASC/ASCQ of a CHECK CONDITION."""


class Replicas(Protocol):
    """Both replicas of one pair."""

    @property
    def a(self) -> Site: ...

    @property
    def b(self) -> Site: ...


@dataclass
class Host:
    """A host with a session at one array. ``key`` is its default reservation key."""

    site: Site
    nexus: ITNexus
    key: int
    tag: int = 0
    retries_on: AscAscq | None = AscAscq.ASYMMETRIC_ACCESS_STATE_CHANGED
    """The unit attention that the host ignores. The default follows most pair changes."""

    def log_in(self) -> None:
        """Establish the I_T nexus and consume its first unit attention. Call again after an array restart."""
        self.site.server.nexus_established(self.nexus)
        self.site.lu.unit_attentions.take(self.nexus)

    def task(self, cdb: bytes, data: bytes = b"") -> ScsiTask:
        self.tag += 1
        return ScsiTask(self.nexus, self.site.lu.lun, self.tag, cdb.ljust(16, b"\0"), data, 1 << 16)

    async def run(self, cdb: bytes, data: bytes = b"") -> TaskOutcome:
        while True:
            outcome = await self.site.server.execute(self.task(cdb, data))
            if not outcome.sense or decode_sense(outcome.sense).asc_ascq != self.retries_on:
                return outcome

    async def answer(self, cdb: bytes, data: bytes = b"") -> Answer:
        outcome = await self.run(cdb, data)
        if outcome.status is not ScsiStatus.CHECK_CONDITION:
            return outcome.status
        sense = decode_sense(outcome.sense)
        return sense.sense_key, sense.asc_ascq

    async def out(
        self, action: int, action_key: int = 0, kind: int = 0, *, key: int | None = None, all_ports: bool = False
    ) -> Answer:
        data = BasicParameters(self.key if key is None else key, action_key, all_tg_pt=all_ports).encode()
        return await self.answer(pr_out_cdb(action, kind, len(data)), data)

    async def register(self) -> Answer:
        return await self.out(PrOutAction.REGISTER, self.key, key=0)

    async def reserve(self, kind: int = ReservationType.EXCLUSIVE_ACCESS) -> Answer:
        return await self.out(PrOutAction.RESERVE, kind=kind)

    async def preempt(
        self, victim: Host, kind: int = ReservationType.EXCLUSIVE_ACCESS, action: int = PrOutAction.PREEMPT
    ) -> Answer:
        return await self.out(action, victim.key, kind)

    async def take_unit_attentions(self) -> list[int]:
        """Drain the pending unit attentions with READ CAPACITY and return their ASC/ASCQ values."""
        attentions = []
        while isinstance(answer := await self.answer(READ_CAPACITY_10), tuple) and answer[0] == SenseKey.UNIT_ATTENTION:
            attentions.append(answer[1])
        return attentions

    @property
    def has_access(self) -> bool:
        """Whether the reservation gives this host full access. False at a disconnected S-VOL, whose state is stale."""
        replica = self.site.replica
        counts = replica.is_connected or replica.role is PairRole.P_VOL
        return counts and self.site.lu.reservation.exclusion_for(self.nexus) is Exclusion.NOTHING

    @property
    def can_read(self) -> bool:
        """Whether this host can read: it has full access, and its replica is not an S-VOL in PSUE."""
        replica = self.site.replica
        return self.has_access and (replica.role is PairRole.P_VOL or replica.state is not PairState.PSUE)

    async def keys(self) -> tuple[int, list[int]] | tuple[int, int]:
        """Send READ KEYS. Return PRGENERATION and the sorted keys, or the sense key and ASC/ASCQ on failure."""
        answer = await self.answer(read := pr_in_cdb(PrInAction.READ_KEYS, 4095))
        if isinstance(answer, tuple):
            return answer
        data = bytes((await self.run(read)).data_in)
        return int.from_bytes(data[:4], "big"), sorted(
            int.from_bytes(data[at : at + 8], "big") for at in range(8, len(data), 8)
        )


def host(site: Site, name: str, key: int, port: int = 1) -> Host:
    created = Host(site, ITNexus(f"iqn.2026-11.org.pairvol:{name}", bytes.fromhex("00023d000001"), port), key)
    created.log_in()
    return created


def reservation_state(site: Site) -> PersistentReservation:
    """Return the site's reservation state with pair-wide port numbers; assert it is durable, applied, not in doubt."""
    committed = site.disk.reservations.committed
    base = target_port_offset(site.serial, site.peer_serial)
    assert site.lu.reservation.persistent == translate_ports(committed.state, base)
    assert site.disk.reservations == site.control.reservations.record
    assert site.lu.reservation.in_doubt is None and site.disk.reservations.prepared is None
    return committed.state


def agreed_reservations(pair: Replicas) -> PersistentReservation:
    assert pair.a.disk.reservations == pair.b.disk.reservations
    assert reservation_state(pair.a) == reservation_state(pair.b)
    return reservation_state(pair.a)


def check_reservation_updates(pair: Replicas) -> None:
    """Check invariant I7: all reservation updates ever committed at either array are equal at equal versions."""
    entries: dict[tuple[int, int], ReservationUpdate] = {}
    for site in (pair.a, pair.b):
        for record in site.disk.reservation_records:
            assert entries.setdefault(record.committed.version, record.committed) == record.committed


async def watch(*hosts: Host) -> None:
    """Assert in every event loop iteration, until cancelled, that at most one of ``hosts`` can read.

    For exclusive access reservations. The check applies only while the logical units of all hosts are reserved.
    """

    def has_one_reader() -> bool:
        is_reserved = all(each.site.lu.reservation.is_reserved for each in hosts)
        return not is_reserved or sum(each.can_read for each in hosts) <= 1

    await assert_always(has_one_reader)
