"""``ActiveActivePair``, the class behind the ``active_active_pair`` fixture, and what it shares with ``ArrayPair``."""

import itertools
import os
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import ANY, patch

import pytest
from pyscsi.pyscsi.scsi import SCSI

from initiator_shim.config import parse_unit_url
from initiator_shim.device import Device, ReservationConflict
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pyscsi_commands import Reserve6
from pairvol.testing import ActiveActivePair, ArrayPair, Site
from storage_model.errors import UserError
from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, PairRole, PairState
from storage_model.protocol.pair_status import HostService, StatusFlag
from target.api.site_facts import SiteFacts
from target.cli.main import main as cli
from target.replication.link.send_window import SendWindow

pytestmark = pytest.mark.sample("none")

at_each_site = pytest.mark.parametrize("name", ["a", "b"])


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[ActiveActivePair]:
    with closing(ActiveActivePair(tmp_path)) as pair:
        yield pair


def site_and_peer(pair: ActiveActivePair, name: str) -> tuple[Site, Site]:
    return (pair.a, pair.b) if name == "a" else (pair.b, pair.a)


def disk_at(site: Site, lun: int = 0) -> SCSI:
    return SCSI(site.device(lun), 512)


def block(number: int) -> bytes:
    return (number + 1).to_bytes(8) * 64


@pytest.mark.sample("all")
def test_new_pair_is_protected_and_serves_one_volume_on_both_paths(pair: ActiveActivePair) -> None:
    statuses = [(each.role, each.state, each.protection) for each in (pair.a.status(), pair.b.status())]
    assert statuses == [(role, PairState.PAIR, Protection.PROTECTED) for role in (PairRole.P_VOL, PairRole.S_VOL)]
    assert pair.urls == (pair.a.url, pair.b.url)
    a = disk_at(pair.a)
    b = disk_at(pair.b)
    a.write10(0, 1, block(0))
    b.write10(1, 1, block(1))
    assert a.read10(0, 2).datain == b.read10(0, 2).datain == block(0) + block(1)


def test_host_from_host_add_logs_in_without_a_shim(pair: ActiveActivePair) -> None:
    host = pair.b.host()
    assert host.url == pair.b.url and host.send("READ(10)").is_good
    with pytest.raises(SessionError, match="authentication failure"):
        pair.a.device(host=host.initiator_name)


def test_start_waits_for_no_periodic_timer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The start is fast for this reason. A measured time would depend on the load of the machine."""
    monkeypatch.setattr("target.replication.witness.registers.WITNESS_POLL_INTERVAL_SECONDS", 3600)
    monkeypatch.setattr("target.replication.failover.monitor.HEARTBEAT_INTERVAL_SECONDS", 3600)
    monkeypatch.setattr("target.replication.failover.arbiter_selection.ARBITER_POLL_SECONDS", 3600)
    monkeypatch.setattr("target.health.monitor.SAMPLE_SECONDS", 3600)
    with closing(ActiveActivePair(tmp_path)) as pair:
        assert pair.b.status().protection is Protection.PROTECTED
        pair.wait_until(lambda: (facts := pair.a.peer.received_facts) and SiteFacts.decode(facts).volumes)


@at_each_site
def test_kill_under_load_loses_no_acknowledged_write_and_restart_resyncs(pair: ActiveActivePair, name: str) -> None:
    victim, survivor = site_and_peer(pair, name)
    disk = disk_at(victim)
    urls = pair.urls
    acknowledged: list[bytes] = []

    def write_until_killed() -> None:
        with suppress(SessionError):
            for lba in itertools.count(1):
                disk.write10(lba, 1, block(lba))
                acknowledged.append(block(lba))

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write_until_killed)
        try:
            pair.wait_until(lambda: len(acknowledged) >= 20)
        finally:
            victim.kill()
        writing.result()
    assert pair.wait_for_failover() is survivor
    disk = disk_at(survivor)
    count = len(acknowledged)
    assert disk.read10(1, count).datain == b"".join(acknowledged)
    disk.write10(0, 1, block(0))

    victim.restart()
    pair.wait_until_protected()
    assert pair.urls == urls and survivor.status().role is PairRole.P_VOL
    data = disk_at(victim).read10(0, count + 2).datain  # including the write that was in flight
    assert data == disk_at(survivor).read10(0, count + 2).datain
    assert data.startswith(block(0) + b"".join(acknowledged))


def test_killed_site_neither_hands_over_nor_records_a_clean_shutdown(pair: ActiveActivePair, tmp_path: Path) -> None:
    pair.witness.stop()  # so that only a handover could move the P-VOL
    epoch = pair.b.status().epoch
    pair.a.kill()
    pair.wait_until(lambda: pair.b.status().host_service is not HostService.READ_WRITE)
    assert (pair.b.status().host_service, pair.b.status().epoch) == (HostService.HELD, epoch)
    with closing(sqlite3.connect(tmp_path / "state-a" / "metadata.sqlite")) as database:
        assert database.execute("SELECT count(*) FROM running").fetchone() == (1,)
    pair.a.restart()
    assert not pair.a.status().flags & StatusFlag.IN_DOUBT
    assert any("after an unclean shutdown" in event.text for event in pair.a.array.history.local.events)


def test_stopped_site_hands_over_without_the_witness(pair: ActiveActivePair) -> None:
    pair.witness.stop()
    pair.a.stop()
    pair.a.stop()
    assert pair.wait_for_failover() is pair.b
    disk_at(pair.b).write10(0, 1, block(0))

    pair.a.restart()
    pair.wait_until_mirrored()
    assert disk_at(pair.a).read10(0, 1).datain == block(0)


def test_killed_site_closes_sessions_without_a_pdu_and_refuses_connections(pair: ActiveActivePair) -> None:
    address = parse_unit_url(pair.a.url, "").address
    with socket.create_connection(address, timeout=30) as host:
        keys = f"InitiatorName=iqn.2026-11.org.example:a\0TargetName={pair.a.array.config.iqn}\0".encode()
        header = b"\x43\x87\0\0" + len(keys).to_bytes(4) + b"\x80" + bytes(39)  # login, to the full feature phase
        host.sendall(header + keys + bytes(-len(keys) % 4))
        response = host.recv(48, socket.MSG_WAITALL)
        assert (response[:2], response[36:38]) == (b"\x23\x87", bytes(2))
        host.recv((int.from_bytes(response[5:8]) + 3) & ~3, socket.MSG_WAITALL)
        pair.a.kill()
        with suppress(ConnectionResetError):
            assert host.recv(48) == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)


def test_failover_waits_for_a_stopped_witness(pair: ActiveActivePair) -> None:
    pair.witness.stop()
    disk_at(pair.b).write10(0, 1, block(0))
    pair.b.kill()
    states = r"site a: pair data \(P-VOL in PAIR, link down, host I/O held, .*; site b: killed; the witness is stopped"
    with pytest.raises(TimeoutError, match=f"^waited 0.8 s for a failover; {states}$"):
        pair.wait_for_failover(timeout=0.8)  # twice the time that A needs with a witness
    pair.witness.start()
    assert pair.wait_for_failover() is pair.a
    assert disk_at(pair.a).read10(0, 1).datain == block(0)


@pytest.mark.slow
def test_p_vol_site_wins_once_the_arrays_have_given_up_the_witness(pair: ActiveActivePair) -> None:
    pair.witness.stop()
    pair.wait_until(lambda: pair.a.status().arbiter is pair.b.status().arbiter is Arbiter.P_VOL)
    pair.link.cut()
    assert pair.wait_for_failover() is pair.a
    pair.link.restore()
    pair.witness.start()
    pair.wait_until_protected()


@pytest.mark.parametrize("silent", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_link_cut_has_one_winner(pair: ActiveActivePair, silent: bool) -> None:
    pair.link.cut(silent=silent)
    assert (pair.a.status().protection is Protection.PROTECTED) == silent
    assert pair.wait_for_failover() is pair.a
    disk_at(pair.a).write10(0, 1, block(0))
    with pytest.raises(Device.CheckCondition, match=r"(?i)not ready"):
        disk_at(pair.b).write10(0, 1, block(1))
    pair.link.restore()
    pair.wait_until_protected()
    assert disk_at(pair.b).read10(0, 1).datain == block(0)


@at_each_site
def test_link_delay_adds_a_round_trip_to_a_write(pair: ActiveActivePair, name: str) -> None:
    disk = disk_at(site_and_peer(pair, name)[0])
    pair.link.delay(0.1)
    began = time.monotonic()
    disk.write10(0, 1, block(0))
    assert time.monotonic() - began >= 0.2
    pair.link.delay(0)


def test_first_long_write_crosses_the_link_whole_behind_a_probe(active_active_pair: ActiveActivePair) -> None:
    """Pieces would take a round trip each. Without the probe, a new delay would shrink the send window."""
    with (
        patch.object(SendWindow, "on_probe_sent", autospec=True, side_effect=SendWindow.on_probe_sent) as probe,
        patch.object(SendWindow, "on_sent", autospec=True, side_effect=SendWindow.on_sent) as send,
    ):
        active_active_pair.a.device().write(0, os.urandom(1 << 20))
    probe.assert_any_call(ANY, ANY, is_leading=True)
    send.assert_any_call(ANY, 1 << 20)


@at_each_site
def test_faults_affect_only_the_hosts_of_their_site(pair: ActiveActivePair, name: str) -> None:
    site, peer = site_and_peer(pair, name)
    here = disk_at(site)
    there = disk_at(peer)
    for spec, message in (("fail,on=write", "WRITE ERROR"), ("full", "SPACE ALLOCATION FAILED")):
        fault = site.fault(spec)
        there.write10(0, 1, block(0))
        with pytest.raises(Device.CheckCondition, match=message):
            here.write10(0, 1, block(1))
        assert fault.hits == 1 and here.read10(0, 1).datain == block(0)
        site.heal()
    assert site.status().protection is Protection.PROTECTED
    assert [each.name for each in peer.commands].count("WRITE(10)") == 2


@at_each_site
def test_held_write_completes_when_it_is_released_late(
    pair: ActiveActivePair, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hold outlasts the age limit of forwarded commands, which is shortened here."""
    monkeypatch.setattr("target.replication.link.heartbeat.MAX_FORWARD_AGE_SECONDS", 1.2)
    site, peer = site_and_peer(pair, name)
    here = disk_at(site)
    there = disk_at(peer)
    with ThreadPoolExecutor() as pool:
        with site.hold(on="write") as held:
            writing = pool.submit(here.write10, 0, 1, block(1))
            held.wait()
            expiry = time.monotonic() + 1.2
            pair.wait_until(lambda: time.monotonic() > expiry)
            there.write10(0, 1, block(0))
            assert not writing.done() and there.read10(0, 1).datain == block(0)
        writing.result()
    assert there.read10(0, 1).datain == block(1)


def test_cli_moves_the_p_vol_and_with_it_the_winner(pair: ActiveActivePair) -> None:
    assert cli(["-a", pair.b.url, "pair", "swap", "data"]) == 0
    pair.wait_until_protected()
    pair.link.cut()
    assert pair.wait_for_failover() is pair.b


def test_kills_and_restarts_leak_no_descriptors_or_threads(tmp_path: Path) -> None:
    def held() -> tuple[int, set[threading.Thread]]:
        return len(os.listdir("/proc/self/fd")), set(threading.enumerate())

    before = held()
    with closing(ActiveActivePair(tmp_path)) as pair:
        for site in (pair.a, pair.b):
            disk_at(site).write10(0, 1, block(0))
        fault = pair.a.hold(on="read")
        commands = [pair.a.device().submit("READ(10)")]
        fault.wait()
        pair.link.cut(silent=True)
        commands.append(pair.b.device().submit("READ(10)"))  # waits for the peer
        pair.wait_until(lambda: pair.b.commands[-1].name == "READ(10)")
        pair.b.restart()
        pair.a.kill()
        pair.a.kill()
        assert all(isinstance(each.exception(), SessionError) for each in commands)
        pair.witness.stop()
    pair.close()
    assert held() == before


def test_misuse_is_rejected_with_the_fix(pair: ActiveActivePair, tmp_path: Path) -> None:
    pair.b.kill()
    for call, message in (
        (pair.a.power_cut, r"use kill\(\)"),
        (pair.b.status, r"call restart\(\)"),
        (lambda: pair.a.status(1), "no LUN 1"),
        (lambda: pair.link.delay(-1), "give 0 to 60 seconds"),
        (lambda: ActiveActivePair(tmp_path), "a new directory"),
    ):
        with pytest.raises(UserError, match=message):
            call()


def test_quorum_disk_of_an_array_pair_keeps_its_owner_across_a_kill(tmp_path: Path) -> None:
    with closing(ArrayPair(tmp_path)) as pair:
        pair.a.host().execute(Reserve6())
        pair.wait_until_mirrored()
        pair.b.restart()
        pair.wait_until(lambda: StatusFlag.LINK_UP in pair.b.status().flags)
        with pytest.raises(ReservationConflict):
            pair.b.host().execute(Reserve6())
