"""The array's web server and metrics, tested with Prometheus."""

import asyncio
import base64
import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest
from pyscsi.pyscsi.scsi import SCSI

from initiator_shim.device import ReservationConflict
from initiator_shim.pyscsi_commands import Reserve6
from pairvol.testing import ArrayPair, Site
from target.management.commands.status_document import build_status
from target.management.services.web.metrics import render_metrics as metrics_of
from target.testing.harness.processes import ROOT, ChildProcess, free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_command import ANY, assert_user_error
from tests.support.array_process import ArrayProcess, running_array
from tests.support.idle_clients import idle_http_clients
from tests.support.managed_sites import ManagedSites
from tests.support.management import manage

pytestmark = pytest.mark.sample("none")

WEB = ROOT / "target" / "management" / "services" / "web"
HTTP = "--http", "127.0.0.1:0"


@asynccontextmanager
async def array_with_web_ui(directory: Path, *arguments: str) -> AsyncIterator[tuple[ArrayProcess, str]]:
    """Run an array with a web UI, and yield the array and the UI's URL."""
    volume = () if "--config" in arguments else ("--volume", "64M,name=disk")
    async with running_array(directory, *ANY, *volume, *HTTP, *arguments) as array:
        found = re.search(r"web UI: listening at (http://\S+)", array.log)
        assert found is not None, array.log
        yield array, found[1]


def configure(directory: Path, key: str) -> tuple[str, str]:
    """Write a configuration with one volume and a further ``key`` of the web UI, and return the option for it."""
    path = directory / "array.toml"
    path.write_text(f'[array]\n[[volumes]]\nname = "disk"\nsize = "64M"\n[http]\nlisten = "127.0.0.1:0"\n{key}\n')
    return "--config", str(path)


async def get(url: str, **options: Any) -> tuple[int, str]:
    async with aiohttp.ClientSession() as client, client.get(url, **options) as response:
        return response.status, await response.text()


async def test_status_and_metrics_are_served_read_only(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    async with array_with_web_ui(tmp_path) as (array, url):
        session = await array.connect()
        _, text = await get(f"{url}status.json")
        report = json.loads(text)
        assert [unit["volume"] for unit in report["array"]["units"]] == ["disk"]
        assert (report["link"], report["pairs"], report["other"]) == (None, [], None)
        _, metrics = await get(f"{url}metrics")
        assert 'pairvol_volume_size_bytes{lun="0",volume="disk"} 6.7108864e+07' in metrics
        assert 'pairvol_volume_used_bytes{lun="0",volume="disk"} 0.0' in metrics
        command = [require_tool("promtool"), "check", "metrics"]
        checked = subprocess.run(command, input=metrics, capture_output=True, text=True, timeout=30)
        assert (checked.returncode, checked.stderr) == (0, "")
        assert (await get(f"{url}passwd"))[0] == 404
        async with aiohttp.ClientSession() as client, client.post(url) as response:
            assert response.status == 405, "the web UI is read-only"
        await session.logout()


async def test_status_includes_that_of_the_other_web_ui(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()

    async with array_with_web_ui(tmp_path / "b") as (_, other):
        config = configure(tmp_path / "a", f'other = "{other}"')
        async with array_with_web_ui(tmp_path / "a", *config) as (_, url):
            report = json.loads((await get(f"{url}status.json"))[1])
            other_report = json.loads((await get(f"{other}status.json"))[1])

    assert report["other"]["array"]["serial"] == other_report["array"]["serial"] != report["array"]["serial"]

    # The arrays have no link, so only the other web UI can have supplied its events.
    assert any(each["text"].startswith("web UI: listening") for each in report["events"])
    lines = [(site, each["text"]) for each in report["event_summary"] for site in each["site"].split(", ")]
    assert sorted((site, text.partition(":")[0]) for site, text in lines) == sorted(
        (f"array {each['array']['serial']}", "array starting") for each in (report, other_report)
    )


@pytest.mark.slow
async def test_idle_http_clients_are_evicted(tmp_path: Path) -> None:
    control = f"127.0.0.1:{free_port()}"
    async with array_with_web_ui(tmp_path, "--allow-faults", "--fault-control", control) as (_, web_ui):
        for url in (web_ui, f"http://{control}/"):
            async with idle_http_clients(url):
                assert (await get(url))[0] == 200


def test_metrics_report_host_io_latency_and_claims(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    def scraped(site: Site) -> str:
        return site.thread.call(lambda: b"".join(metrics_of(build_status(site.array), site.array.units))).decode()

    with closing(ArrayPair(tmp_path)) as pair:
        device = pair.a.device(1)
        disk = SCSI(device, 512)
        for blocks in (8, 1, 256):  # one batched write, and two that take other paths
            disk.write10(0, blocks, bytes(blocks * 512))
            disk.read10(0, blocks)
        assert device.send("SYNCHRONIZE CACHE(10)").is_good
        pair.a.delay(1.1, on="read", lun=1)
        disk.read10(0, 1)
        pair.a.host().execute(Reserve6())
        with pytest.raises(ReservationConflict):
            pair.b.host().execute(Reserve6())
        a = scraped(pair.a)
        b = scraped(pair.b)
    for line in (
        'command_duration_seconds_count{direction="write",lun="1",volume="data"} 3.0',
        'duration_seconds_bucket{direction="read",le="1.0",lun="1",volume="data"} 3.0',
        'duration_seconds_bucket{direction="read",le="5.0",lun="1",volume="data"} 4.0',
        f'written_bytes_total{{lun="1",volume="data"}} {265 * 512}',
        'command_duration_seconds_count{direction="flush",lun="1",volume="data"} 1.0',
        'claims_total{outcome="won",pair="quorum"} 1.0',
        'pair_state{pair="data",state="in sync"} 1.0',
        'pair_primary{pair="data"} 1.0',
    ):
        assert line in a, a
    assert re.search(rf'host_bytes_total{{direction="write",host="iqn[^"]+",lun="1",volume="data"}} {265 * 512}', a)
    assert not re.search("(?i:[ps][-_]vol\\b|stretched|serial)|PSU[ES]|PAIR|SMPL|COPY", a)
    assert 'claims_total{outcome="withdrawn",pair="quorum"} 1.0' in b
    referenced = set(
        re.findall(r"pairvol_\w+", (WEB / "dashboard.json").read_text() + (WEB / "alerts.yml").read_text())
    )
    assert referenced <= set(re.findall(r"pairvol_\w+", a))
    subprocess.run([require_tool("promtool"), "check", "metrics"], input=a, text=True, timeout=30, check=True)


async def test_token_is_accepted_as_bearer_or_basic_authentication(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("a long enough password\n")
    token.chmod(0o600)
    async with array_with_web_ui(tmp_path, *configure(tmp_path, f'token_file = "{token}"')) as (_, url):
        browser = base64.b64encode(b"anybody:a long enough password").decode()
        for header, expected_status in (
            (None, 401),
            ("Bearer wrong", 401),
            ("Basic !", 401),
            ("Bearer a long enough password", 200),
            (f"Basic {browser}", 200),
        ):
            assert (await get(url, headers={"Authorization": header} if header else {}))[0] == expected_status, header
        scraper = {"Host": "san.example.org:8080", "Authorization": "Bearer a long enough password"}
        assert (await get(f"{url}metrics", headers=scraper))[0] == 200, "with the password, any name is accepted"
        assert (await get(url, headers=scraper | {"Authorization": "Bearer wrong"}))[0] == 421, "no password prompt"


async def test_reload_reads_the_password_again(tmp_path: Path) -> None:
    token = tmp_path / "token"
    state = tmp_path / "state"
    token.touch(mode=0o600)
    token.write_text("the first password")
    arguments = configure(tmp_path, f'token_file = "{token}"')
    async with array_with_web_ui(tmp_path, *arguments, "--state-dir", str(state)) as (_, url):
        token.write_text("the second password")
        assert (await manage(state, "config reload"))["changes"] == ["http.token_file: the contents have changed"]
        for word, expected_status in (("first", 401), ("second", 200)):
            assert (await get(url, headers={"Authorization": f"Bearer the {word} password"}))[0] == expected_status


async def test_request_for_an_unknown_host_name_is_rejected(tmp_path: Path) -> None:
    async with array_with_web_ui(tmp_path, *configure(tmp_path, 'hosts = ["san.example.org"]')) as (_, url):
        for host in ("localhost:8080", "192.0.2.1", "[::1]:80", "[::1]", "SAN.example.org.:443"):
            assert (await get(url, headers={"Host": host}))[0] == 200, host
        for host in ("example.org", "127.0.0.1.example.org:80", "localhost.example.org", "localhost:x", "["):
            for path in ("", "status.json", "metrics"):
                status, text = await get(url + path, headers={"Host": host, "X-Forwarded-Host": "localhost"})
                assert (status, text.count("\n")) == (421, 1) and "http.hosts" in text, host


def test_unsafe_or_incomplete_http_options_are_rejected() -> None:
    arguments = *ANY, "--volume", "1M"
    assert_user_error([*arguments, "--http", "0.0.0.0:0"], "other hosts can reach it", "http.token_file")


async def configure_prometheus(sites: ManagedSites, directory: Path) -> Path:
    """Follow the steps of health.md, with free ports and short intervals. Return the configuration file."""
    text = (ROOT / "scripts/examples/prometheus.yml").read_text().replace("interval: 15s", "interval: 500ms")
    for site, shown_address in ((sites.berlin, "192.0.2.1:8080"), (sites.paris, "192.0.2.2:8080")):
        port = free_port()
        await site.manage("site set --http", address=f"0.0.0.0:{port}")  # on loopback, there would be no password
        assert (await get(f"http://127.0.0.1:{port}/metrics"))[0] == 401
        shutil.copy(site.state / "secrets/http.token", directory / f"{site.site}.token")
        text = text.replace(shown_address, f"127.0.0.1:{port}")
    shutil.copy(WEB / "alerts.yml", directory)
    config = directory / "prometheus.yml"
    config.write_text(text)
    return config


async def test_example_configuration_of_prometheus_scrapes_both_sites_and_alerts(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    """Every query must succeed. Those of the dashboard that apply to healthy sites must return data of both."""
    program = require_tool("prometheus")
    panels = json.loads((WEB / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    alerts = re.findall(r"expr: (.+)", (WEB / "alerts.yml").read_text())
    address = f"127.0.0.1:{free_port()}"

    async def find_instances(query: str) -> set[str]:
        status, text = await get(f"http://{address}/api/v1/query", params={"query": query})
        assert status == 200, text
        return {series["metric"]["instance"] for series in json.loads(text)["data"]["result"]}

    async def until_found(query: str, *instances: str) -> None:
        async def is_found() -> bool:
            is_ready = (await get(f"http://{address}/-/ready"))[0] == 200
            return is_ready and await find_instances(query) == set(instances)

        await wait_until(is_found, within=60, what=query, retry_on=(aiohttp.ClientError,))

    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.berlin.manage("volume add", name="db", size="16M", mode="active/passive")
        config = await configure_prometheus(sites, tmp_path)
        subprocess.run([require_tool("promtool"), "check", "config", config], timeout=30, check=True)
        options = f"--config.file={config}", f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address={address}"
        prometheus = await ChildProcess.start("prometheus", [program, *options], tmp_path)
        try:
            await until_found('up{job="pairvol"} == 1', "berlin", "paris")
            for query in (*queries, *alerts):
                if query in alerts or re.search("findings|claims", query):
                    await find_instances(query)
                else:
                    await until_found(query, "berlin", "paris")
            await sites.paris.kill()
            await until_found('ALERTS{alertname="PairvolArrayDown"}', "paris")
            await until_found('ALERTS{alertname="PairvolLinkDown"}', "berlin")
        finally:
            await prometheus.kill()


async def test_malformed_request_is_not_logged(tmp_path: Path) -> None:
    async with array_with_web_ui(tmp_path) as (array, url):
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        with closing(writer):
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer sesame\r\r\n\r\n")
            assert b" 400 " in await reader.read()
    assert "sesame" not in array.log and "Traceback" not in array.log
