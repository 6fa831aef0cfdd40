"""The fuzzed array: a child process with volumes of every kind, whose log, memory and descriptors are monitored."""

import asyncio
import contextlib
import os
import re
from collections import Counter
from pathlib import Path
from typing import Self

from initiator_shim.initiator.transport import IscsiSession
from target.testing.harness.arrays import ArrayProgram, NamedTarget
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.support.config_sections import section

END_SECONDS = 5.0
PROTECTED_BYTES = 8 << 20
CHAP_USER = "fuzz"
CHAP_SECRET = b"correct horse battery"
CANARY = "iqn.2026-11.org.example:canary"
FUZZ = "iqn.2026-11.org.example:fuzz"
LUNS = (0, 1, 2, 3, 4, 5, 7, 8)
PAIRED_BYTES = 4 << 20
CANARY_LUN = 6
_LOG_POLL_SECONDS = 0.02
_LOG_DELAY_SECONDS = 10.0


def _configuration(directory: Path, link_port: int) -> str:
    def volume(name: str, lun: int, size: str | None, **keys: object) -> str:
        return section("[[volumes]]", name=name, lun=lun, size=size, file=f"{name}.img", **keys)

    iqn = "iqn.2026-11.org.pairvol:fuzzed"
    portals = ["127.0.0.1:0"]
    secret = directory / "secret"
    sections = [
        section("[array]", iqn=iqn, serial="30097", state_dir=directory, background_rate="1GiB", portals=portals),
        section("[remote_copy]", listen=f"127.0.0.1:{link_port}", peer="127.0.0.1:9", peer_serial="30096"),
        section("[[portal_groups]]", tag=2, portals=portals),
        section("[[access]]", initiator=f"{CANARY}*", luns=[CANARY_LUN]),
        section("[[access]]", initiator=f"{FUZZ}-chap*", luns=[0, 1], chap_user=CHAP_USER, chap_secret_file=secret),
        section("[[access]]", initiator=f"{FUZZ}*", luns=LUNS, addresses=["127.0.0.0/8"], admin=True),
        volume("thin", 0, "16MiB"),
        volume("full", 1, "8MiB", provisioning="full"),
        volume("large-blocks", 2, "32MiB", block=4096),
        volume("protected", 3, None, write_protected=True),
        volume("removable", 4, "8MiB", removable=True),
        section("[[volumes]]", name="memory", lun=5, size="1MiB"),
        volume("encrypted", 8, "2MiB", block=4096, encrypted=True),
        volume("canary", CANARY_LUN, "4MiB"),
        volume("paired", 7, "4MiB", ldev=60, quorum=True),
        section("[[pairs]]", name="paired", group="fuzz", volume="paired", fence="never"),
    ]
    return "".join(sections)


class LiveArray(ArrayProgram):
    """The fuzzed array, in an empty ``directory``. ``bad_lines`` are log lines that no client input may cause."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "--config", str(directory / "array.toml"), name="array")
        self.addresses: list[tuple[str, int]] = []
        self.link_address = ("127.0.0.1", free_port())
        self.bad_lines: list[str] = []
        self.log_levels: Counter[str] = Counter()
        self.drop_reasons: dict[int, str] = {}

    async def start(self) -> Self:
        """Write the configuration, start the array and follow its log. Raises ProcessFailed."""
        secret = self.directory / "secret"
        secret.write_bytes(CHAP_SECRET + b"\n")
        secret.chmod(0o600)
        with (self.directory / "protected.img").open("wb") as protected:  # a write-protected volume must exist
            protected.truncate(PROTECTED_BYTES)
        (self.directory / "array.toml").write_text(_configuration(self.directory, self.link_address[1]))
        await super().start()
        self.addresses = list(dict.fromkeys(NamedTarget.from_urls(self.name, [url]).address for url in self.urls))
        self._log_reader = asyncio.create_task(self._follow_log())
        return self

    async def _follow_log(self) -> None:
        """Check each new log line until the array has exited."""
        rest = b""
        is_running = True
        with self.process.log.open("rb") as log:
            while is_running:
                await asyncio.sleep(_LOG_POLL_SECONDS)
                is_running = self.running
                *lines, rest = (rest + log.read()).split(b"\n")
                for line in lines:
                    self._log_line(line.decode(errors="replace"))
        if rest:
            self._log_line(rest.decode(errors="replace"))

    def _log_line(self, line: str) -> None:
        found = re.match(r"\d{4}-\d\d-\d\d \S+ ([A-Z]+) \S+ ?(?:127\.0\.0\.1:(\d+))?", line)
        level = found[1] if found else "unformatted"
        self.log_levels[level] += 1
        if level not in ("INFO", "WARNING", "DEBUG"):
            self.bad_lines.append(line)
        if found and found[2] and "connection dropped: " in line:
            self.drop_reasons[int(found[2])] = line.partition("connection dropped: ")[2]

    async def find_drop_reason(self, session: IscsiSession) -> str:
        """Return the logged reason for which the array has dropped ``session``, or "none"."""
        own, _ = session.tcp_ends
        with contextlib.suppress(WaitTimeout):
            await wait_until(lambda: own.port in self.drop_reasons, within=_LOG_DELAY_SECONDS)
        return self.drop_reasons.get(own.port, "none")

    def resident_bytes(self) -> int:
        """Return the array's VmRSS in bytes, or 0 if it has exited."""
        return self._status("VmRSS") * 1024

    def _status(self, key: str) -> int:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines():
                if line.startswith(key + ":"):
                    return int(line.split()[1])
        return 0

    def descriptors(self) -> list[str]:
        """Return the link target of each open file descriptor of the array."""
        directory = Path(f"/proc/{self.process.pid}/fd")
        found = []
        with contextlib.suppress(OSError):
            for name in os.listdir(directory):
                with contextlib.suppress(OSError):  # closed in the meantime
                    found.append(os.readlink(directory / name))
        return found

    async def end(self) -> int | None:
        """Send SIGTERM, read the rest of the log, and return the exit status (-9 if SIGKILL was necessary)."""
        await self.process.end(END_SECONDS)
        await self._log_reader
        return self.process.exit_status
