"""The commands that the pages show do what the pages say, in the order of each page.

Ports and folders are others, so that nothing else on the machine is in the way. Arrays and shims, which a reader starts
in a terminal of their own, serve until the page starts others. What a page shows behind a command is compared line by
line, but for numbers and spaces; a line ``…`` stands for any.
"""

import asyncio
import os
import re
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from scripts.harness.processes import ChildProcess, end_all, free_port
from scripts.harness.waiting import wait_until
from tests.support.pages import ROOT, Block, Page, page, pages

COMMAND_SECONDS = 120.0
READY_SECONDS = 20.0
COMMANDS = ("sh", "console", "python")
NOT_RUN = {
    "README.md": 1,
    "target/README.md": 2,
    "target/pairs/README.md": 1,
    "scripts/README.md": 1,
}
"""Blocks of each page that need root, another machine or hours. A new one wants a good reason."""

_OWN_PAGES = (
    "tests/system/linux/README.md",
    "tests/system/clusters/README.md",
    "target/ceph/README.md",
)  # root, or a Ceph
_SERVER = re.compile(r"pairvol-(array|shim) ")
_FILE = re.compile(r"# (\w+\.py)\n")
_PORT = re.compile(r"\b(32[67]\d|1883)\b")
_LAUNCHER = re.compile(r"\bscripts/([a-z-]+)(?= |$)", re.MULTILINE)
_TOOLS = {"qemu-io": "qemu-io", "openssl": "openssl", "scripts/stretched": "etcd"}
"""What a command needs beyond this project."""


def commands_of(each: Page) -> list[Block]:
    return [block for block in each.blocks if block.language in COMMANDS]


def masked(line: str) -> str:
    """Without what another run has otherwise: numbers, and which of the two sites."""
    line = re.sub(r"\b(site|host)( [AB]|-[ab])\b", r"\1", line)
    return " ".join(re.sub(r"\d+(\.\d+)?", "N", line).split())


def module_of(launcher: str) -> str:
    """What a command in ``scripts`` starts when its environment is there."""
    match = re.search(r'-m ([\w.]+) "\$@"', (ROOT / "scripts" / launcher).read_text())
    assert match is not None, launcher
    return match[1]


@dataclass
class Reader:
    """Follows one page, in a directory of its own."""

    directory: Path
    require_tool: Callable[[str], str]
    ports: dict[str, str] = field(default_factory=dict)
    servers: list[ChildProcess] = field(default_factory=list)

    def __post_init__(self) -> None:
        examples = self.directory / "scripts" / "examples"
        shutil.copytree(ROOT / "scripts" / "examples", examples)
        for file in examples.iterdir():
            file.write_text(self.here(file.read_text()))

    def here(self, text: str) -> str:
        """With ports and folders of this run."""
        text = text.replace("/tmp/", f"{self.directory}/")
        text = _PORT.sub(lambda port: self.ports.setdefault(port[0], str(free_port())), text)
        return _LAUNCHER.sub(lambda launcher: f"{sys.executable} -m {module_of(launcher[1])}", text)

    async def follow(self, block: Block) -> None:
        if block.language == "console":
            for part in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
                command, _, shown = part.partition("\n")
                self.compare(shown, await self.run(command))
        elif block.language == "python":
            await self.run_python(self.here(block.text))
        else:
            await self.run(block.text)

    async def run_python(self, text: str) -> None:
        """A block that begins with the name of a file is that file; tests in it have to pass."""
        file = _FILE.match(text)
        if file is None:
            await self.finish(sys.executable, "-c", text)
            return
        (self.directory / file[1]).write_text(text)
        if file[1].startswith("test_"):
            await self.finish(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", file[1])

    def compare(self, shown: str, output: str) -> None:
        lines = {masked(line) for line in output.splitlines()}
        for line in shown.splitlines():
            assert line == "…" or masked(self.here(line)) in lines, f"the page shows {line!r}, and there is\n{output}"

    async def run(self, text: str) -> str:
        """Servers go on behind it; everything else between two of them is one script."""
        lines = text.replace("\\\n", " ").splitlines()
        if any(map(_SERVER.match, lines)):
            await self.end_servers()
        script, output = list[str](), ""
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
        """The two arrays find each other while a reader goes to the next terminal."""
        logs = [server.log for server in self.servers[:2]]
        await wait_until(lambda: all(" is up" in log.read_text() for log in logs), what="the link between the arrays")

    async def shell(self, script: str) -> str:
        for word, tool in _TOOLS.items():
            if word in script:
                self.require_tool(tool)
        return await self.finish("bash", "-euo", "pipefail", "-c", self.here(script)) if script else ""

    async def serve(self, command: str) -> str:
        words = ["bash", "-c", f"cd '{self.directory}'; exec {self.here(command)}"]
        server = await ChildProcess.start(f"server-{len(self.servers)}", words, self.directory)
        self.servers.append(server)
        return "\n".join([*await server.until_ready(READY_SECONDS), "ready\n"])

    async def finish(self, *words: str) -> str:
        """The output of a command that ends by itself, and well."""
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
        await end_all(self.servers)
        self.servers.clear()


@asynccontextmanager
async def reader(directory: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Reader]:
    one = Reader(directory, require_tool)
    try:
        yield one
    finally:
        await one.end_servers()


@pytest.mark.slow
@pytest.mark.parametrize("name", [each.name for each in pages() if commands_of(each) and each.name not in _OWN_PAGES])
async def test_the_commands_of_a_page(
    name: str, tmp_path: Path, require_tool: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    async with reader(tmp_path, require_tool) as one:
        for block in commands_of(page(name)):
            if not block.not_run:
                print(f"{name}:{block.line}")  # pytest shows the last one when it fails
                await one.follow(block)


def test_few_commands_are_not_run() -> None:
    skipped = {each.name: sum(bool(block.not_run) for block in commands_of(each)) for each in pages()}
    assert {name: count for name, count in skipped.items() if count} == NOT_RUN
    for name in NOT_RUN:
        assert any(not block.not_run for block in commands_of(page(name))), name
