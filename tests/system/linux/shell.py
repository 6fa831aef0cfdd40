"""Scripts in a ``linux_host``, with the functions of ``steps/lib.sh``."""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path

from target.testing.linux.host import LinuxHost

PACKAGES = ("fio", "lvm2", "smartmontools", "tgt", "thin-provisioning-tools", "xfsprogs")
SHIM_PORTAL = "127.0.0.1:3261"
_STEPS = Path(__file__).with_name("steps")
_TIMEOUT_SECONDS = 600.0


class Shell:
    """A test's shell in ``host``. ``variables`` are in the environment of each script.

    udev and multipathd are stopped, because their probes would consume the tests' unit attentions and faults.
    """

    def __init__(self, host: LinuxHost) -> None:
        self.host = host
        self.variables: dict[str, object] = {}
        self._threads = ThreadPoolExecutor()
        self("begin_test")

    def __call__(self, script: str, **variables: object) -> str:
        """Run a script, in which ``. NAME.sh`` runs a file of ``steps``. Return its output, or raise CommandFailed."""
        env = {name: str(value) for name, value in (self.variables | variables).items()}
        script = f'PATH="$PATH:$STEPS"; . lib.sh\n{script}'
        return self.host.run(script, env={**env, "STEPS": str(_STEPS)}, timeout=_TIMEOUT_SECONDS).stdout

    def start(self, script: str, **variables: object) -> Future[str]:
        """Run a script in the background."""
        return self._threads.submit(self, script, **variables)

    def use(self, portal: str, target: str, suffix: str = "") -> None:
        """Let the host reach an array, and set ``PORTAL`` and ``TARGET``, whose names get ``suffix``."""
        self.host.allow(portal)
        self.variables |= {f"PORTAL{suffix}": portal, f"TARGET{suffix}": target}

    def close(self) -> None:
        """End the load, the mounts and the sessions, so that the next test can use the host."""
        self("end_test")
        self._threads.shutdown()

    @contextmanager
    def shim(self) -> Iterator[None]:
        """Put a shim in the host between the scripts and ``PORTAL``, and check that it exits cleanly."""
        command = f'pairvol shim --listen {SHIM_PORTAL} --array "$ARRAY" --name "$HOSTNAME"'
        self("rm -f /run/shim.out")
        shim = self.start(f"echo $$ >/run/shim.pid; exec {command} >/run/shim.out", ARRAY=self.variables["PORTAL"])
        self("until_true grep -qx ready /run/shim.out")
        self.variables["PORTAL"] = SHIM_PORTAL
        try:
            yield
        finally:
            self("end_test; kill $(</run/shim.pid)")
        shim.result()

    @contextmanager
    def load(self, disk: str) -> Iterator[None]:
        """Run fio and file I/O on a new file system during the block. Then verify the files, and the file system."""
        self("rm -f /run/stop /run/passes")
        self._load = self.start(f". load.sh {disk}")
        self.wait_for_passes(1)
        yield
        self("touch /run/stop")
        self._load.result()

    def wait_for_passes(self, count: int = 2) -> None:
        """Wait for passes of :meth:`load`, by default the one in progress and a complete one."""
        wait = self.start(f"wait_for_passes {count}")
        if next(as_completed([self._load, wait])) is self._load:
            raise AssertionError(f"the load has ended: {self._load.result()}")
        wait.result()
