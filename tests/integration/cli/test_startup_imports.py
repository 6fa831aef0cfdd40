"""The modules that each command imports at startup, which account for most of its start time."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.sample("none")

NOT_FOR_SCRATCH_ARRAYS = """
    aiomqtt cryptography crc32c importlib.metadata target.ceph target.cli.check target.replication.failover
    target.replication.link.transport target.assembly.command_table target.replication.control.control
    target.array.peering.peer target.replication.replica.replica target.management.setup rich
""".split()
LOADED_BY_CONFIGURATION = {
    f"target.{name}"
    for name in """
        emulator.control.http_control cli.check cli.command_advice events.mqtt iscsi.tracing
        cli.paths.commands emulator.checks.observer management.services.web.server command_framework.spelling
        replication.witness.etcd replication.witness.member emulator.crash_states.recorder
    """.split()
}
"""Modules that an option or a setting loads when it takes effect, and those for usage errors or client commands."""

_PRINT_MODULES_WHEN_READY = """
import gc, os, sys
import storage_model.process.service as service

def report(state):
    assert gc.isenabled()
    os.write(1, " ".join(["", *sys.modules]).encode())
    os._exit(0)

service.sd_notify = report
from target.__main__ import main
main()
"""


def list_modules(program: str, *arguments: str) -> set[str]:
    output = subprocess.check_output([sys.executable, "-c", program, *arguments], cwd=ROOT, text=True, timeout=60)
    return set(output.split())


def list_array_modules(*arguments: str) -> set[str]:
    return list_modules(_PRINT_MODULES_WHEN_READY, "serve", "--portal", "127.0.0.1:0", *arguments)


def test_scratch_array_imports_neither_replication_nor_management_commands() -> None:
    modules = list_array_modules("--volume", "1M")
    assert "target.iscsi.portal" in modules and modules.intersection(NOT_FOR_SCRATCH_ARRAYS) == set()


@pytest.mark.parametrize("option", ["--help", "--version"])
def test_overview_imports_no_command(option: str) -> None:
    program = "import atexit, sys, target.__main__ as cli; atexit.register(lambda: print(*sys.modules)); cli.main()"
    modules = list_modules(program, option)
    assert "target.cli.table" in modules and modules.isdisjoint({"target.cli.commands", "asyncio", "construct"})


@pytest.mark.parametrize("line", ["status", "-a DIR pair split", "serve", "shim", "witness serve", "run"])
def test_only_clients_import_lazily(line):
    report = "atexit.register(lambda: print('mode=' + getattr(sys, 'get_lazy_imports', str)()))"
    program = f"import atexit, sys, target.__main__ as cli; {report}; cli.main()"
    is_lazy = "mode=all" in list_modules(program, *line.split(), "--help")
    assert is_lazy == (line in ("status", "-a DIR pair split") and sys.version_info >= (3, 15))


def test_status_does_not_look_up_the_version() -> None:
    """In a checkout, that runs git."""
    program = "import sys; from target.cli.arguments import parse_arguments; parse_arguments(['status'])"
    assert "storage_model.process.version" not in list_modules(f"{program}; print(*sys.modules)")


def test_status_imports_neither_the_iscsi_initiator_nor_aiohttp() -> None:
    program = "import sys; from target.cli.arguments import parse_arguments; parse_arguments(['status'])"
    assert list_modules(f"{program}; print(*sys.modules)").isdisjoint({"initiator_shim.initiator.transport", "aiohttp"})


@pytest.mark.parametrize("option", ["--config", "--state-dir"])
def test_other_arrays_leave_no_import_for_later(option: str, tmp_path: Path) -> None:
    (file := tmp_path / "a.toml").write_text('array = {}\nvolumes = [{name = "v", size = "1M"}]')
    arguments = [str(file)] if option == "--config" else [str(tmp_path / "state"), "--volume", "1M"]
    modules = list_array_modules(option, *arguments)
    files = [ROOT / f"{name.replace('.', '/')}.py" for name in modules if name.startswith("target.")]
    nodes = (node for file in files if file.exists() for node in ast.walk(ast.parse(file.read_text())))
    imported = {node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module}
    assert {name for name in imported if name.startswith("target.")} - modules <= LOADED_BY_CONFIGURATION
    assert "crc32c" in modules and "rich" not in modules


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("status", set()),
        ("-a DIR pair split db", {"pair"}),
        ("host list", {"host"}),
        ("config reload", {"config"}),
        ("volume list", {"volume", "pair"}),  # volume verify
        ("site list", {"site", "setup"}),  # site token
        ("init berlin --address 192.0.2.1", {"setup"}),
    ],
)
def test_parser_imports_only_the_chosen_command(line: str, expected: set[str]) -> None:
    program = "import sys, target.cli.main as cli; cli.parse_arguments(sys.argv[1:]); print(*sys.modules)"
    modules = list_modules(program, *line.split())
    package = "target.cli.commands."
    assert {name.removeprefix(package) for name in modules if name.startswith(package)} == expected
    assert ("target.health.cli.status" in modules) == (line == "status") and "target.emulator.cli" not in modules
    assert modules.isdisjoint({"cryptography", "rich", "target.management.setup.commands", "target.array.array"})
