"""The shipped Ansible playbook, on two sites at loopback addresses."""

import asyncio
import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from target.management.setup.site_directory import SiteDirectory
from target.testing.harness.processes import ROOT, run_to_end
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.suite("commands")

TIMEOUT_SECONDS = 300.0
NODE = "iqn.1993-08.org.debian:node1"


async def start_after_setup(site: ManagedSite) -> None:
    """Start the array when ``init`` or ``join`` has ended, as ``--systemd`` would."""
    directory = SiteDirectory(site.state)

    def is_set_up() -> bool:
        if not site.state.exists() or directory.load_record().setup is None:
            return False
        with directory.try_lock() as is_free:
            return is_free

    await wait_until(is_set_up, within=TIMEOUT_SECONDS)
    await site.start()


def format_inventory(group: str, site: ManagedSite) -> str:
    ports = f"--iscsi-port {site.options.iscsi_port} --link-port {site.options.link_port}"
    variables = f"pairvol_address={site.options.host} pairvol_state_dir={site.state} pairvol_setup_options='{ports}'"
    return f"[{group}]\n{site.site} ansible_connection=local ansible_become=false {variables}\n"


async def test_playbook_converges_on_its_variables(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    paris = ManagedSite(tmp_path, "paris")
    inventory = tmp_path / "inventory.ini"
    inventory.write_text(format_inventory("first_site", berlin) + format_inventory("second_site", paris))
    program = tmp_path / "pairvol"
    program.write_text(f'#!/bin/sh\ncd "{ROOT}" && exec "{sys.executable}" -m target "$@"\n')
    program.chmod(0o755)
    environment = f"PATH={tmp_path}:{os.environ['PATH']}", f"ANSIBLE_HOME={tmp_path / 'ansible'}", "LC_ALL=C.UTF-8"
    playbook = require_tool("ansible-playbook"), f"--inventory={inventory}", f"{ROOT}/scripts/examples/two-sites.yml"

    async def count_changes(*options: str) -> dict[str, str]:
        done = await run_to_end(["env", *environment, *playbook, *options], TIMEOUT_SECONDS)
        assert done.status == 0, done.output + done.error
        return dict(re.findall(r"^(\w+) +: ok=\d+ +changed=(\d+)", done.output, re.MULTILINE))

    async def list_hosts() -> list[tuple[str, list[str]]]:
        return [(host["name"], host["volumes"]) for host in (await paris.manage("host list"))["sites"][0]["hosts"]]

    starts = [asyncio.create_task(start_after_setup(site)) for site in (berlin, paris)]
    try:
        assert await count_changes() == {"berlin": "3", "paris": "1"}
        await asyncio.gather(*starts)
        assert await count_changes() == {"berlin": "0", "paris": "0"}
        assert await list_hosts() == [(NODE, ["db"])]

        without_db = json.dumps({"initiators": [{"name": NODE, "volumes": []}]})
        assert await count_changes(f"--extra-vars={without_db}") == {"berlin": "1", "paris": "0"}
        assert await list_hosts() == [(NODE, [])]
    finally:
        for start in starts:
            start.cancel()
        await asyncio.gather(*starts, return_exceptions=True)
        await asyncio.gather(berlin.stop(), paris.stop())
