"""The commands in the documentation run, in the order of each page, and print the output that the page shows.

Ports and directories are replaced by unused ones. Arrays and shims run in the background until the page starts other
servers. Output is compared line by line, ignoring numbers and spacing; ``…`` stands for omitted output.

A command that ends with ``&`` is a job of the reader's shell. It runs until ``kill %?TEXT`` names it. Words such as
``JOIN_TOKEN`` and ``NODE1_SECRET`` stand for the values that earlier commands have printed.

The prompts ``berlin$`` and ``paris$`` stand for two sites from ``init`` and ``join``. Any other name is that of a host.
"""

import asyncio
import os
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest

from target.testing.harness.processes import ChildProcess, end_all, free_port
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands
from tests.support.pages import ROOT, Block, Page, is_printed, page, pages

COMMAND_SECONDS = 120.0
READY_SECONDS = 20.0
COMMANDS = ("sh", "console", "python")
NOT_RUN = {
    "README.md": 2,
    "target/docs/automation.md": 1,
    "target/docs/health.md": 3,
    "target/docs/linux-hosts.md": 5,
    "target/docs/multipath.md": 6,
    "target/docs/quorum-disk.md": 5,
    "target/docs/volumes.md": 3,
    "tests/campaigns/README.md": 5,
    "tests/system/clusters/README.md": 1,
}
"""The number of excluded blocks on each page. Exclude a block only if it needs root, other software or hours."""

_SYSTEM_PAGES = (
    "tests/system/linux/README.md",
    "tests/system/clusters/README.md",
    "target/docs/ceph.md",
    "target/docs/clusters.md",
    "target/docs/backup.md",
    "target/docs/importing.md",
    "target/docs/maintenance.md",
    "target/docs/pacemaker.md",
    "target/docs/pacemaker-operations.md",
    "target/docs/recovery.md",
    "target/docs/restoring.md",
    "target/docs/installation.md",
    "target/docs/running-two-sites.md",
    "target/docs/snapshots.md",
)
"""Pages whose commands need root, several machines or a Ceph cluster. The guides have tests of their own."""
_PAGES_WITH_WITNESS = ("target/docs/replication.md",)
"""Pages whose sites ``berlin`` and ``paris`` have a witness."""
_INSTALL_COMMAND = "pip install ."
"""Not run, because the package is already importable; ``test_wheel.py`` tests the installation."""
_SERVER = re.compile(r"pairvol (serve|shim) ")
_KILL = re.compile(r"kill (-KILL )?((?:%\?\w+ ?)+)")
_TOKENS = {
    "WITNESS_TOKEN": re.compile(r"\b(pw1\w{40,})"),
    "JOIN_TOKEN": re.compile(r"\b(pv1\w{40,})"),
    "NODE1_TOKEN": re.compile(r"(?s)^host \S+:node1,.* (ps1\w{40,})"),
    "NODE2_TOKEN": re.compile(r"(?s)^host \S+:node2,.* (ps1\w{40,})"),
    "NODE1_SECRET": re.compile(r"(?s)^host \S+:node1,.*CHAP secret: (\S+)"),
    "NODE2_SECRET": re.compile(r"(?s)^host \S+:node2,.*CHAP secret: (\S+)"),
}
_PROMPT = re.compile(r"^(\w*)\$ ", re.MULTILINE)
_SITES = ("berlin", "paris")
_ADDED_HOST = re.compile(r"host \S+:(\w+)")
_FILE = re.compile(r"# (\w+\.py)\n")
_PORT = re.compile(r"\b(32[67]\d|1883|8080)\b")
_LAUNCHER = re.compile(r"\bscripts/((?:verify )?[a-z-]+)(?= |$)", re.MULTILINE)
_TOOLS = {
    "curl ": "curl",
    "gcc ": "gcc",
    "qemu-img": "qemu-img",
    "qemu-io": "qemu-io",
    "iscsi-inq": "iscsi-inq",
    "iscsi-ls": "iscsi-ls",
    "jq ": "jq",
    "mkfs.ext4": "mkfs.ext4",
    "openssl": "openssl",
    "scripts/verify chaos active-active": "etcd",
}
"""The external program that a command needs, by a word of the command."""


def commands_of(each: Page) -> list[Block]:
    return [block for block in each.blocks if block.language in COMMANDS]


def module_of(launcher: str) -> str:
    """Return the Python module that ``scripts/LAUNCHER`` runs. ``launcher`` is a file name or ``verify KIND``."""
    script, _, kind = launcher.partition(" ")
    pattern = rf"{kind}\) module=([\w.]+)" if kind else r'-m ([\w.]+) "\$@"'
    match = re.search(pattern, (ROOT / "scripts" / script).read_text())
    assert match is not None, launcher
    return match[1]


async def read_witness_greeting(witness: ChildProcess) -> str:
    """Return the output of ``pairvol witness serve``, which ends with an ``init`` command instead of ``ready``."""
    output = ""
    async with asyncio.timeout(READY_SECONDS):
        while "pairvol init" not in output:
            line = await witness.read_line()
            assert line, f"the witness has exited after printing\n{output}"
            output += line.decode()
    return output


@dataclass
class Reader:
    """A simulated reader who runs the commands of one page in ``directory``."""

    directory: Path
    require_tool: Callable[[str], str]
    cleanup: AsyncExitStack
    has_witness: bool = False
    sites: ManagedSites | None = None
    host_instructions: dict[str, str] = field(default_factory=dict)
    ports: dict[str, str] = field(default_factory=dict)
    servers: dict[str, ChildProcess] = field(default_factory=dict)
    tokens: dict[str, str] = field(default_factory=dict)
    stopped: set[str] = field(default_factory=set)
    start_count: int = 0

    def __post_init__(self) -> None:
        examples = self.directory / "scripts" / "examples"
        shutil.copytree(ROOT / "scripts" / "examples", examples)
        for file in examples.iterdir():
            file.write_text(self.here(file.read_text()))

    def here(self, text: str) -> str:
        """Return ``text`` with the ports, directories and interpreter of this run."""
        text = text.replace("/tmp/", f"{self.directory}/")
        for shown in set(_PORT.findall(text)) - self.ports.keys():
            self.ports[shown] = str(free_port())
        text = _PORT.sub(lambda port: self.ports[port[0]], text)
        text = text.replace("scripts/demo", "pairvol demo")
        python = f"env PYTHONPATH={ROOT} {sys.executable}"  # as each launcher starts its module
        return _LAUNCHER.sub(lambda launcher: f"{python} -m {module_of(launcher[1])}", text)

    async def follow(self, block: Block) -> None:
        if block.stops:
            (command,) = (command for command in self.servers if block.stops in command)
            await self.servers.pop(command).end()
            self.stopped.add(command)
        if block.language == "console":
            parts = _PROMPT.split(block.text.replace("\\\n", " "))
            for machine, part in zip(parts[1::2], parts[2::2], strict=True):
                command, _, shown = part.partition("\n")
                if machine in _SITES:
                    self.compare(shown, await self.run_at_site(machine, command))
                elif machine:
                    self.compare(shown, await self.start_shim(machine, command))
                elif command != _INSTALL_COMMAND:
                    self.compare(shown, await self.type_command(command))
        elif block.language == "python":
            await self.run_python(self.here(block.text))
        else:
            await self.run(block.text)

    async def type_command(self, command: str) -> str:
        """Run the command of a ``$`` prompt, note the tokens that it prints, and return its output."""
        for name, token in self.tokens.items():
            command = command.replace(name, token)
        if kill := _KILL.fullmatch(command):
            for text in re.findall(r"\w+", kill[2]):
                (job,) = (job for job in self.servers if text in job)
                server = self.servers.pop(job)
                await (server.kill() if kill[1] else server.end())
            return ""
        output = await (self.serve(command.removesuffix(" &")) if command.endswith(" &") else self.run(command))
        self.tokens |= {name: found[1] for name, pattern in _TOKENS.items() if (found := pattern.search(output))}
        return output

    async def run_at_site(self, site: str, command: str) -> str:
        """Run a ``pairvol`` command that must succeed, and return its output. The first call sets up both sites."""
        if self.sites is None:
            directory = self.directory / "sites"  # a trial on the same page has its own berlin and paris
            directory.mkdir()
            sites = ManagedSites(directory, has_witness=self.has_witness)
            self.sites = await self.cleanup.enter_async_context(sites)
        result = await self.sites.cli(site, *shlex.split(self.here(command).removeprefix("pairvol ")))
        assert result.status == 0, f"{command}\n{result.output}{result.error}"
        if added := _ADDED_HOST.match(result.output):
            self.host_instructions[added[1]] = result.output
        return result.output

    async def start_shim(self, host: str, command: str) -> str:
        """Run ``command`` with the TOKEN that ``host add`` has printed, but without systemd and on a free port."""
        pattern = re.escape(command).replace("TOKEN", r"\w+")
        printed = re.search(f"^{pattern}$", self.host_instructions[host], re.MULTILINE)
        assert printed is not None, f"host add did not print {command!r} for {host}"
        echo, _, shim = printed[0].replace("--systemd", "--listen 127.0.0.1:0").partition(" | ")
        return await self.serve(f"{shim} < <({echo})")  # without a pipeline, the shim gets the signal that stops it

    async def run_python(self, text: str) -> None:
        """Run a Python block. If its first line names a file, save it there, and run it with pytest if it has tests."""
        file = _FILE.match(text)
        if file is None:
            await self.finish(sys.executable, "-c", text)
            return
        (self.directory / file[1]).write_text(text)
        if file[1].startswith("test_"):
            await self.finish(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", file[1])

    def compare(self, shown: str, output: str) -> None:
        for line in shown.splitlines():
            assert line == "…" or is_printed(self.here(line), output), (
                f"the page shows {line!r}, and there is\n{output}"
            )

    async def run(self, text: str) -> str:
        """Run shell commands and return their output. Servers replace earlier ones, unless this is a restart."""
        lines = text.replace("\\\n", " ").splitlines()
        if any(_SERVER.match(line) and line not in self.stopped for line in lines):
            await self.end_servers()
        script: list[str] = []
        output = ""
        for line in lines:
            if _SERVER.match(line):
                output += await self.shell("\n".join(script)) + await self.serve(line)
                script = []
            else:
                script.append(line)
        if "site-b.toml" in text:
            await self.until_linked()
        return output + await self.shell("\n".join(script))

    async def until_linked(self) -> None:
        """Wait for the replication link, which comes up while a human reader switches terminals."""
        logs = [server.log for command, server in self.servers.items() if "--config" in command]
        await wait_until(lambda: all(" is up" in log.read_text() for log in logs), what="the link between the arrays")

    async def shell(self, script: str) -> str:
        for word, tool in _TOOLS.items():
            if word in script:
                self.require_tool(tool)
        return await self.finish("bash", "-euo", "pipefail", "-c", self.here(script)) if script else ""

    async def serve(self, command: str) -> str:
        words = ["bash", "-c", f"cd '{self.directory}'; exec {self.here(command)}"]
        server = await ChildProcess.start(f"server-{self.start_count}", words, self.directory)
        self.servers[command] = server
        self.start_count += 1
        if command.startswith("pairvol witness serve"):
            return await read_witness_greeting(server)
        if command.startswith("python "):  # a page's script prints one line, and keeps running
            return (await asyncio.wait_for(server.read_line(), READY_SECONDS)).decode()
        return "\n".join([*await server.until_ready(READY_SECONDS), "ready\n"])

    async def finish(self, *words: str) -> str:
        """Run a command, assert that it exits with 0, and return its output."""
        log = self.directory / "output"
        with log.open("wb") as file:
            process = await asyncio.create_subprocess_exec(
                *words, cwd=self.directory, stdin=asyncio.subprocess.DEVNULL, stdout=file, stderr=file
            )
        try:
            async with asyncio.timeout(COMMAND_SECONDS):
                status = await process.wait()
        finally:
            if process.returncode is None:
                process.terminate()
                await process.wait()
        output = log.read_text()
        assert status == 0, f"exit status {status} of {words[-1]}\n{output}"
        return output

    async def end_servers(self) -> None:
        await end_all(self.servers.values())
        self.servers.clear()


@asynccontextmanager
async def reader(directory: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Reader]:
    async with AsyncExitStack() as cleanup:
        one = Reader(directory, require_tool, cleanup)
        try:
            yield one
        finally:
            await one.end_servers()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [each.name for each in pages() if commands_of(each) and each.name not in _SYSTEM_PAGES]
)
async def test_commands_of_a_page_succeed(
    name: str, tmp_path: Path, require_tool: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
    async with reader(tmp_path, require_tool) as one:
        one.has_witness = name in _PAGES_WITH_WITNESS
        for block in commands_of(page(name)):
            if not block.not_run:
                print(f"{name}:{block.line}")  # pytest shows the last one when it fails
                await one.follow(block)


def test_only_listed_blocks_are_excluded() -> None:
    skipped = {each.name: sum(bool(block.not_run) for block in commands_of(each)) for each in pages()}
    assert {name: count for name, count in skipped.items() if count} == NOT_RUN
    for name in NOT_RUN:
        assert any(not block.not_run for block in commands_of(page(name))), name


@pytest.mark.slow
@pytest.mark.parametrize("heading", ["Try a backup and a restore", "Try a snapshot and a restore"])
async def test_trial_of_a_guide_restores_the_overwritten_data(
    heading: str, tmp_path: Path, require_tool: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
    patterns = {"VAULT_TOKEN": PLACEHOLDERS["VAULT_TOKEN"], "POINT": re.compile(r"[\d-]{10}T[\d:]{8}")}
    values: dict[str, str] = {}
    async with reader(tmp_path, require_tool) as one:

        async def run(command: Command) -> bool:
            text = " ".join(values.get(word, word) for word in command.text.split())
            output = await one.type_command(text)
            command.check(0, output)
            if "backup restore" in command.text:  # the page explains this number, which the check ignores
                assert ": 128.0 KiB written" in output
            values.update({word: found[0] for word, each in patterns.items() if (found := each.search(output))})
            return True

        for command in list_commands(heading):
            if "backup list" in command.text:  # the page says to repeat it
                await wait_until(partial(run, command), within=READY_SECONDS, retry_on=(AssertionError,))
            else:
                await run(command)
