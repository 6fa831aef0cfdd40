"""The resource agents as programs, with a ``FakeKernel`` in another process in place of SG_IO, sysfs and multipathd.

Usage: python -m tests.support.agent_without_kernel MODULE ACTION
"""

import os
import runpy
import sys
from collections.abc import Callable
from multiprocessing.connection import Client
from typing import Any
from unittest.mock import patch

from initiator_shim.resource_agent import device_mapper, linux


def remote(name: str) -> Callable[..., Any]:
    """Return a function that calls a method of the kernel. Each call has its own connection, because agents fork."""

    def call(*arguments: object, **named: object) -> Any:
        with Client(f"{os.environ['HA_RSCTMP']}/kernel") as kernel:
            kernel.send((name, arguments, named))
            result = kernel.recv()
        if isinstance(result, Exception):
            raise result
        return result

    return call


def make_members(methods: str, properties: str) -> dict[str, Any]:
    members: dict[str, Any] = {name: remote(name) for name in methods.split()}
    return members | {name: property(remote(name)) for name in properties.split()}


if __name__ == "__main__":
    functions = make_members("_run _run_in_background _list_holders _read_size _read_mapping_name list_own_disks", "")
    disk_members = make_members(
        "execute reset limit_recovery find_map list_paths _rescan", "session port is_online is_in_map"
    )
    with (
        patch.multiple(linux, list_disks=remote("list_relayed"), create=True, **functions),
        patch.multiple(device_mapper, **make_members("read_open_count send_message", "")),
        patch.multiple(linux.LinuxDisk, create=True, **disk_members),
        patch.multiple(linux.MultipathMap, list_paths=remote("list_map_paths"), **make_members("list_disks", "exists")),
        patch("syslog.syslog", remote("log")),
    ):
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
