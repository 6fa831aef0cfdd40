"""Execution of ``qemu-img`` and ``blkid``, the programs that an import needs. [IO]"""

import asyncio
import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE

from storage_model.errors import UserError
from target.api.commands.events import make_printable

_MAX_LINE_BYTES = 16384
_SYSTEM_DIRECTORIES = ("/usr/sbin", "/sbin")  # have blkid, and are not on an ordinary user's PATH


@dataclass(frozen=True, slots=True)
class Tool:
    """A program. ``installation`` is the command that installs it."""

    name: str
    installation: str

    async def run(self, *arguments: str | Path, on_line: Callable[[str], object]) -> tuple[int, str]:
        """Pass each line of the program's output to ``on_line``, and return its exit status and its error message.

        A cancellation or an exception kills the program. Raises UserError if it is not installed.
        """
        search_path = os.pathsep.join((os.environ.get("PATH", os.defpath), *_SYSTEM_DIRECTORIES))
        if (program := shutil.which(self.name, path=search_path)) is None:
            fix = f"install it with {self.installation}"
            raise UserError(f"--from needs {self.name} on the array's machine", fix=fix)

        process = await asyncio.create_subprocess_exec(program, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
        assert process.stdout is not None and process.stderr is not None
        # Read both pipes at the same time, or the program could block on a full one.
        message = asyncio.create_task(self._read_message(process.stderr))
        try:
            async for line in _read_lines(process.stdout):
                on_line(line)
            status = await process.wait()
            return status, await message or f"{self.name} has ended with status {status}"
        finally:
            message.cancel()
            with suppress(ProcessLookupError):
                process.kill()

    async def _read_message(self, stream: asyncio.StreamReader) -> str:
        """Read to the end, and return the last line that starts with the program's name, or ""."""
        message = ""
        async for line in _read_lines(stream):
            if line.startswith(f"{self.name}: "):
                message = make_printable(line)
        return message


QEMU_IMG = Tool("qemu-img", "apt install qemu-utils, or dnf install qemu-img")
BLKID = Tool("blkid", "apt install util-linux, or dnf install util-linux")


async def _read_lines(stream: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yield the lines that are not empty. A carriage return also ends a line, as in a progress display."""
    rest = b""
    while chunk := await stream.read(_MAX_LINE_BYTES):
        *lines, rest = re.split(rb"[\r\n]", rest[-_MAX_LINE_BYTES:] + chunk)
        for line in filter(None, lines):
            yield line.decode(errors="replace")
    if rest:
        yield rest.decode(errors="replace")
