"""The options with which other machines reach two sites, and with which a test watches them."""

import asyncio
import logging
import subprocess
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import aiomqtt
import pytest

from pairvol.testing import (
    ActiveActivePair,
    ArrayPair,
    CheckCondition,
    Device,
    LoginRefused,
    PairControlOutCommand,
    PairOut,
    Refusal,
)
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from target.testing.harness.processes import ChildProcess, free_port

pytestmark = pytest.mark.slow

type PairFactory = Callable[..., ArrayPair]


def choose_addresses() -> list[str]:
    return [f"127.0.0.1:{free_port()}" for _ in "ab"]


def test_trace_has_each_step_of_a_reserve_and_no_setup(
    array_pair_factory: PairFactory, caplog: pytest.LogCaptureFixture
) -> None:
    def list_lines() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == "pairvol.trace"]

    caplog.set_level(logging.INFO, "pairvol.trace")
    pair = array_pair_factory(trace="cdb")
    assert not list_lines()

    winner, loser = pair.b.host(), pair.a.host()
    assert winner.send("RESERVE(6)").is_good and not loser.send("RESERVE(6)").is_good
    loser.reset()

    lines = iter(list_lines())
    for start, text in [
        ("array at b: ", "node-b) LUN 0 RESERVE(6)"),
        ("array at b: ", "pair quorum: S-VOL PSUS -> P-VOL PAIR, owner node-b"),
        ("array at b: ", "SWAP RESYNC"),
        ("shim at b: ", "node-b LUN 0 RESERVE: GOOD to the host"),
        ("array at a: ", "ILLEGAL REQUEST, the pair is in sync (5/80/05)"),
        ("array at a: ", "WITHDRAW"),
        ("shim at a: ", "node-a LUN 0 RESERVE: RESERVATION CONFLICT to the host"),
        ("array at a: ", "node-a) LUN 0 LOGICAL UNIT RESET: COMPLETE"),
    ]:
        assert any(line.startswith(start) and text in line for line in lines), (text, list_lines())


def test_capture_has_both_sites_and_survives_a_restart(
    array_pair_factory: PairFactory, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    capture = tmp_path / "sites.pcapng"
    pair = array_pair_factory(trace=capture)
    for site in pair.a, pair.b:
        site.device().send("RESERVE(6)")
    pair.a.restart()
    pair.a.device().send("RESERVE(6)")
    pair.close()

    fields = "-Y", "iscsi.opcode == 1 and scsi_sbc.opcode == 0x16", "-T", "fields", "-e", "frame.interface_name"
    shown = subprocess.run([require_tool("tshark"), "-r", capture, *fields], check=True, capture_output=True, text=True)
    assert shown.stdout.split() == ["a", "b", "a"]


def test_shims_listen_at_the_portals_and_each_site_has_its_web_ui(array_pair_factory: PairFactory) -> None:
    portals, web_addresses = choose_addresses(), choose_addresses()
    pair = array_pair_factory(portal=portals, http=web_addresses)
    assert [url.split("/")[2] for url in pair.shim_urls] == portals
    with Device(pair.shim_urls[1]) as host:
        assert host.send("RESERVE(6)").is_good

    pair.a.restart()
    for address in web_addresses:
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics") as metrics:
            assert b"pairvol_" in metrics.read()


def test_host_at_a_portal_is_neither_an_administrator_nor_a_shim(array_pair_factory: PairFactory) -> None:
    url = array_pair_factory(portal=choose_addresses()).shim_urls[0]
    with Device(url) as host, pytest.raises(CheckCondition) as refused:
        host.execute(PairControlOutCommand(PairOut.SPLIT))
    assert refused.value.refusal is Refusal.NOT_ADMIN

    with pytest.raises(LoginRefused):
        Device(url, SHIM_INITIATOR_NAME.format("other"))


def test_active_active_arrays_listen_at_the_portals(
    active_active_pair_factory: Callable[..., ActiveActivePair],
) -> None:
    portals = choose_addresses()
    assert [url.split("/")[2] for url in active_active_pair_factory(portal=portals).urls] == portals


async def test_mosquitto_gets_the_events_of_both_arrays_and_both_shims(
    array_pair_factory: PairFactory, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    port = free_port()
    broker = await ChildProcess.start("broker", [require_tool("mosquitto"), "-p", str(port)], tmp_path)
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(broker.kill)
        await broker.until_listening(port)
        subscriber = await cleanup.enter_async_context(aiomqtt.Client("127.0.0.1", port))
        await subscriber.subscribe("pairvol/#")

        pair = array_pair_factory(broker=f"mqtt://127.0.0.1:{port}")
        hosts = [
            cleanup.enter_context(Device(url, f"iqn.2026-11.org.example:{number}"))
            for number, url in enumerate(pair.shim_urls)
        ]
        assert [host.send("RESERVE(6)").is_good for host in hosts] == [True, False]

        expected = {"pairvol/shim/site-a/event": '"won"', "pairvol/shim/site-b/event": '"refused"'}
        for site in pair.a, pair.b:
            expected[f"pairvol/{site.array.config.serial}/pair/quorum"] = hosts[0].initiator_name
        async with asyncio.timeout(20):
            while expected:
                message = await anext(subscriber.messages)
                topic = message.topic.value
                if topic in expected and expected[topic] in str(message.payload):
                    del expected[topic]
