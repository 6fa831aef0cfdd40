"""A Linux guest (User-Mode Linux or QEMU), and the scripts (steps) that run in it.

The guest's init is ``guest/init.sh``. This module and ``guest/agent.sh`` use a line protocol on the guest's serial line
(the kernel's standard input and output) to start steps, exchange messages and report exit statuses.
"""

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from target.runtime.shielding import shield
from target.testing.harness.processes import ROOT, ChildProcess, ProcessFailed
from target.testing.harness.waiting import wait_until
from tests.system.linux.guest_files import GuestFiles, run_tool
from tests.system.linux.network import Namespace, guest_address, one_processor, tap

GUEST_SCRIPTS = ROOT / "tests" / "system" / "linux" / "guest"
BOOT_SECONDS = 180.0
STEP_SECONDS = 180.0
"""Timeout of a step, which takes a few seconds on an idle machine."""
_POWER_OFF_SECONDS = 20.0
_MEMORY_MIB = 896  # a node with its own array uses 400 MiB
_LOG_TAIL_LINES = 60
_COMMAND_LINE_LIMIT = 4000
"""Limit on a serial line message; the tty line discipline accepts 4095 characters."""

type Variables = Mapping[str, object]
"""Environment variables of a step. Values are converted with str()."""


class StepFailed(AssertionError):
    """A step failed or timed out. The message includes the end of its log."""


@dataclass
class Step:
    """A script running in the guest. Its log is readable on the host while it runs."""

    guest: Guest
    number: int
    script: str
    log: Path
    _announced: asyncio.Queue[str | None] = field(default_factory=asyncio.Queue)
    _status: asyncio.Future[int] = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    async def announces(self, word: str, within: float = STEP_SECONDS) -> str:
        """Wait for the script's ``announce WORD …`` and return the rest of that line.

        Raises StepFailed on timeout, or if the script exits first.
        """
        try:
            async with asyncio.timeout(within):
                while (line := await self._announced.get()) is not None:
                    keyword, _, rest = line.partition(" ")
                    if keyword == word:
                        return rest
        except TimeoutError:
            await self._give_up()
            raise StepFailed(self._report(f"did not announce {word!r} within {within:g} s")) from None
        self._announced.put_nowait(None)  # so that a later call also fails at once
        raise StepFailed(self._report(f"ended before it announced {word!r}"))

    async def tell(self, *arguments: str) -> None:
        """Send a message to the script, which reads it with ``hear_order``."""
        await self.guest.send("tell", str(self.number), *arguments)

    async def ended(self, within: float = STEP_SECONDS) -> str:
        """Wait for the script to exit with status 0, and return its log. Raises StepFailed."""
        try:
            async with asyncio.timeout(within):
                status = await shield(self._status)
        except TimeoutError:
            await self._give_up()
            raise StepFailed(self._report(f"did not end within {within:g} s")) from None
        if status:
            raise StepFailed(self._report(f"ended with status {status}"))
        return self.text

    @property
    def text(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return self.log.read_text(errors="replace")
        return ""

    def hear(self, arguments: str) -> None:
        self._announced.put_nowait(arguments)

    def end(self, status: int) -> None:
        self._announced.put_nowait(None)
        if not self._status.done():
            self._status.set_result(status)

    async def _give_up(self) -> None:
        """Kill the script, so that it cannot interfere with later steps."""
        with contextlib.suppress(StepFailed, TimeoutError):
            await self.guest.send("kill", str(self.number))
            async with asyncio.timeout(_POWER_OFF_SECONDS):
                await shield(self._status)

    def _report(self, what: str) -> str:
        tail = "\n".join(f"    {line}" for line in self.text.splitlines()[-_LOG_TAIL_LINES:])
        return f"{self.guest.name}: {self.script} {what}; {self.log} ends with\n{tail}"


class Guest:
    """A running guest. Create it with :meth:`boot`; it stops at :meth:`power_off` or when this process exits."""

    def __init__(self, number: int, process: ChildProcess, directory: Path) -> None:
        self.number = number
        self.name = f"guest{number}"
        self._process = process
        self._directory = directory
        self._steps: dict[int, Step] = {}
        self._started = 0
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ended = False
        self._reader = asyncio.create_task(self._read_lines())

    @classmethod
    async def boot(
        cls,
        number: int,
        files: GuestFiles,
        network: Namespace,
        directory: Path,
        disks: Sequence[Path] = (),
        *,
        uses_seccomp: bool = False,
    ) -> Guest:
        """Boot a guest with its own address in ``network``, and wait for its agent. Raises ProcessFailed.

        With ``disks``, a User-Mode Linux guest runs systemd, and keeps its files on the first, an ext4 image.
        Then, or if it ``uses_seccomp``, it traps system calls with seccomp, which is faster than ptrace.
        """
        name = f"guest{number}"
        (directory / name).mkdir()
        (directory / "uml").mkdir(exist_ok=True)
        command = network.inside(
            *("unshare", "--fork", "--pid", "--mount-proc", "--kill-child", "--"),
            *(_qemu_command if files.qemu else _uml_command)(number, files, directory),
            *(f"ubd{position}={disk},,{disk.stem}" for position, disk in enumerate(disks)),  # with a serial number
            *(["PAIRVOL_SYSTEMD=yes"] if disks else []),
            *(["seccomp=auto"] if disks or uses_seccomp else []),
        )
        process = await ChildProcess.start(name, command, directory)
        guest = cls(number, process, directory)
        try:
            async with asyncio.timeout(BOOT_SECONDS):
                await guest._ready
        except ProcessFailed:
            await process.kill()
            raise
        except TimeoutError:
            await process.kill()
            raise ProcessFailed(f"{name} did not boot in {BOOT_SECONDS:g} s:\n{process.log_tail(30)}") from None
        return guest

    async def start(self, script: str, variables: Variables | None = None) -> Step:
        """Start ``guest/SCRIPT`` in the background with these environment variables."""
        self._started += 1
        log = self._directory / self.name / f"{self._started:02}-{Path(script).stem}.log"
        step = Step(self, self._started, script, log)
        self._steps[step.number] = step
        arguments = [f"{name}={value}" for name, value in (variables or {}).items()]
        await self.send("run", str(step.number), log.name, script, *arguments)
        return step

    async def run(self, script: str, variables: Variables | None = None, within: float = STEP_SECONDS) -> str:
        """Run a script that must succeed, and return its log. Raises StepFailed."""
        step = await self.start(script, variables)
        return await step.ended(within)

    async def send(self, *arguments: str) -> None:
        line = shlex.join(arguments)
        assert len(line) < _COMMAND_LINE_LIMIT and "\n" not in line, "too long for the serial line"
        if self._ended:
            raise StepFailed(f"{self.name} has ended:\n{self._process.log_tail(30)}")
        await self._process.write_line(line.encode() + b"\n")

    async def power_off(self) -> None:
        """Try a clean shutdown, then kill the guest."""
        with contextlib.suppress(Exception):
            await self.send("off")
            async with asyncio.timeout(_POWER_OFF_SECONDS):
                await shield(self._reader)
            await wait_until(lambda: not self._process.running, within=_POWER_OFF_SECONDS)
        await self.kill()

    async def kill(self) -> None:
        """Kill the guest, simulating a power failure."""
        await self._process.kill()
        self._reader.cancel()
        await asyncio.gather(self._reader, return_exceptions=True)

    def send_signal(self, number: signal.Signals) -> None:
        """Signal the guest's kernel. SIGSTOP freezes the guest like a paused virtual machine, and SIGCONT thaws it."""
        os.kill(int(run_tool("pgrep", "--parent", str(self._process.pid))), number)

    @property
    def running(self) -> bool:
        return not self._ended and self._process.running

    async def _read_lines(self) -> None:
        while line := await self._process.read_line():
            kind, _, rest = line.decode(errors="replace").strip().partition(" ")
            number, _, arguments = rest.partition(" ")
            if kind == "ready" and not self._ready.done():
                self._ready.set_result(None)
            step = self._steps.get(int(number)) if number.isdecimal() else None
            if step is not None and kind == "announce":
                step.hear(arguments)
            elif step is not None and kind == "end":
                step.end(int(arguments))
        self._ended = True
        if not self._ready.done():
            self._ready.set_exception(ProcessFailed(f"{self.name} ended at its boot:\n{self._process.log_tail(30)}"))
        for step in self._steps.values():
            step.end(125)


def _uml_command(number: int, files: GuestFiles, directory: Path) -> list[str]:
    return [
        *("taskset", "--cpu-list", one_processor(number)),
        *_memory_elsewhere(directory),
        *(str(files.kernel), f"mem={_MEMORY_MIB}M", f"umid=guest{number}", f"uml_dir={directory}/uml/"),
        *("rootfstype=hostfs", "rootflags=/", "ro", "noreboot"),
        # Kernel messages to standard error, the agent's serial line on standard input and output.
        *("con=null", "con0=null,fd:2", "ssl=null", "ssl0=fd:0,fd:1"),
        f"vec0:transport=tap,ifname={tap(number)},depth=128,gro=1,mac={_mac_address(number)}",
        *_kernel_arguments(number, files, directory),
    ]


def _qemu_command(number: int, files: GuestFiles, directory: Path) -> list[str]:
    """Return a command that emulates the processor. Nested KVM is often missing, or present but unusable."""
    arguments = ["console=ttyS1", "panic=-1", "mitigations=off", "no_timer_check", "net.ifnames=0"]
    arguments += _kernel_arguments(number, files, directory)
    export = "local,security_model=none,multidevs=remap"
    return [
        *(*files.qemu, "-accel", "tcg", "-m", str(_MEMORY_MIB), "-nodefaults", "-display", "none", "-no-reboot"),
        *("-kernel", str(files.kernel), "-append", " ".join(arguments)),
        *("-serial", "stdio", "-chardev", "file,id=log,path=/dev/stderr,append=on", "-serial", "chardev:log"),
        *("-virtfs", f"{export},mount_tag=host,path=/,readonly=on"),
        *("-virtfs", f"{export},mount_tag=share,path={directory}/guest{number}"),
        *("-netdev", f"tap,id=san,ifname={tap(number)},script=no,downscript=no"),
        *("-device", f"virtio-net-pci,netdev=san,mac={_mac_address(number)},romfile="),
    ]


def _mac_address(number: int) -> str:
    return f"52:54:00:00:00:{10 + number}"


def _kernel_arguments(number: int, files: GuestFiles, directory: Path) -> list[str]:
    """Return the arguments for either kernel, which passes unknown ones to init as environment variables."""
    name = f"guest{number}"
    settings: Variables = {
        "PAIRVOL_NAME": name,
        "PAIRVOL_MACHINE": "qemu" if files.qemu else "uml",
        "PAIRVOL_ADDRESS": f"{guest_address(number)}/24",
        "PAIRVOL_GUEST": GUEST_SCRIPTS,
        "PAIRVOL_SHARE": directory / name,
        "PAIRVOL_MODULES": files.modules,
        "PAIRVOL_LAYER": files.layer,
        "PAIRVOL_LOWER": "/mnt/layer" if files.is_complete else "/mnt/layer:/",
        "PAIRVOL_ROOT": ROOT,
        "PAIRVOL_VENV": sys.prefix,
        "PAIRVOL_PYTHON": sys.base_prefix,
    }
    arguments = ["quiet", "log_buf_len=4M", f"init={GUEST_SCRIPTS / 'init.sh'}"]
    arguments += [f"{key}={value}" for key, value in settings.items()]
    assert not any(" " in word for word in arguments), f"a path with a space cannot be told to the kernel: {arguments}"
    return arguments


def _memory_elsewhere(directory: Path) -> list[str]:
    """Return a command prefix that moves the guest's memory file to disk if /dev/shm is too small (containers)."""
    with contextlib.suppress(OSError):
        if shutil.disk_usage("/dev/shm").free > 2 * _MEMORY_MIB << 20:
            return []
    return ["env", f"TMPDIR={directory}"]
