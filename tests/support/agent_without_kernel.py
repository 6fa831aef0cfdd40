"""The resource agents as programs, with a ``FakeKernel`` in another process in place of SG_IO, sysfs and multipathd.

Usage: python -m tests.support.agent_without_kernel MODULE ACTION
"""

import os
import runpy
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any
from unittest.mock import patch

from initiator_shim.resource_agent import linux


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


@contextmanager
def hold_exclusively(device: Path) -> Iterator[None]:
    remote("claim")(device)
    try:
        yield
    finally:
        remote("unclaim")(device)


if __name__ == "__main__":
    functions = make_members("_run _run_in_background _list_holders _read_size _read_mapping_name", "")
    disk_members = make_members("execute reset find_map _rescan", "nexus is_online is_in_map identification_page")
    with (
        patch.multiple(linux, hold_exclusively=hold_exclusively, list_disks=remote("list_luns"), **functions),
        patch.multiple(linux.LinuxDisk, **disk_members),
        patch.multiple(linux.MultipathMap, **make_members("list_disks", "exists")),
        patch("syslog.syslog", remote("log")),
    ):
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
