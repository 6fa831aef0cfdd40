"""The servers of a benchmark run, each started on first use."""

import contextlib
import os
import types
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Self

from scripts.benchmark import arrays, peers
from scripts.benchmark.servers import BenchmarkError, Server
from scripts.pair_cost.sites import SIMPLE, pair_and_simple, stretched_pair
from storage_model.errors import UserError

MEBIBYTE, TEBIBYTE = 1 << 20, 1 << 40
MANY_UNITS = 64
SMALL = 64 * MEBIBYTE
_BLOCKS = (512, 4096)


class Processors:
    """CPU pinning for --pin: servers on the first available CPU, clients on the others. Needs at least two."""

    def __init__(self) -> None:
        self.all = os.sched_getaffinity(0)
        self.of_servers = {min(self.all)}
        self.of_clients = self.all - self.of_servers
        if not self.of_clients:
            raise UserError("--pin needs at least two CPUs, but only one is available")

    @contextlib.contextmanager
    def starting_a_server(self) -> Iterator[None]:
        """Pin this process to the servers' CPU inside the block and to the clients' CPUs after it; children inherit."""
        os.sched_setaffinity(0, self.of_servers)
        try:
            yield
        finally:
            os.sched_setaffinity(0, self.of_clients)


class Stage:
    """A context manager that starts servers by name and stops them all on exit. ``size`` is the bytes per volume."""

    def __init__(
        self, directory: Path, root: Path, other_root: Path | None, size: int, processors: Processors | None = None
    ) -> None:
        self.directory = directory
        self.root = root
        self._other_root = other_root
        self._size = size
        self._processors = processors
        self._running: dict[str, tuple[Server, contextlib.ExitStack]] = {}
        self._starts: dict[str, Callable[[Path], contextlib.AbstractContextManager[Server]]] = {
            "array": lambda path: arrays.array(path, root, self._array_arguments(path)),
            "other checkout": lambda path: arrays.array(
                path, self._other(), self._array_arguments(path), "other checkout"
            ),
            "shim": lambda path: arrays.shim(path, root, self.server("array")),
            "tgt": lambda path: peers.tgtd(path, self._files(path)),
            "istgt": lambda path: peers.istgt(path, self._files(path)[0]),
            "nbdkit": lambda path: peers.nbdkit(path, self._files(path)[0]),
            "volume in PAIR": lambda path: pair_and_simple(path, root, size),
            "other checkout's volume in PAIR": lambda path: pair_and_simple(path, self._other(), size),
            "volume in SMPL": lambda path: self._simple(),
            "stretched at the P-VOL": lambda path: stretched_pair(path, root, size, "confirmed"),
            "stretched at the S-VOL": lambda path: self._s_vol_of("stretched at the P-VOL"),
            "leased at the P-VOL": lambda path: stretched_pair(path, root, size, "lease"),
            "leased at the S-VOL": lambda path: self._s_vol_of("leased at the P-VOL"),
            "array of 64 LUNs": lambda path: arrays.array(path, root, self._sparse(path, MANY_UNITS, SMALL)),
            "array of 64 MiB": lambda path: arrays.array(path, root, self._sparse(path, 1, SMALL)),
            "array of 1 TiB": lambda path: arrays.array(path, root, self._sparse(path, 1, TEBIBYTE)),
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: types.TracebackType | None
    ) -> None:
        with contextlib.ExitStack() as cleanup:
            for _, stack in self._running.values():
                cleanup.callback(stack.close)

    def server(self, name: str) -> Server:
        """Return the server called ``name``, starting it if necessary. Raises PairvolError if it does not start."""
        if name not in self._running:
            path = self.directory / name.replace(" ", "-")
            path.mkdir(exist_ok=True)
            stack = contextlib.ExitStack()
            try:
                with self._processors.starting_a_server() if self._processors else contextlib.nullcontext():
                    server = stack.enter_context(self._starts[name](path))
            except OSError as error:
                raise BenchmarkError(f"{name}: {error.strerror or error}") from None
            self._running[name] = server, stack
        return self._running[name][0]

    def unpin(self) -> None:
        """Let processes that start from now on use all CPUs."""
        if self._processors:
            os.sched_setaffinity(0, self._processors.all)

    def end(self, name: str) -> None:
        """Stop the server if it is running. The next ``server(name)`` starts it again."""
        if name in self._running:
            self._running.pop(name)[1].close()

    def _other(self) -> Path:
        if self._other_root is None:
            raise BenchmarkError("this measure needs --against DIR")
        return self._other_root

    def _simple(self) -> contextlib.AbstractContextManager[Server]:
        """Return the unpaired volume of the array that also serves "volume in PAIR"."""
        array = self.server("volume in PAIR")
        return contextlib.nullcontext(replace(array, urls=(array.urls[SIMPLE],)))

    def _s_vol_of(self, name: str) -> contextlib.AbstractContextManager[Server]:
        """Return the S-VOL's array of the stretched pair whose P-VOL is the server ``name``."""
        array = self.server(name)
        assert array.relay is not None
        return contextlib.nullcontext(replace(array, pid=array.relay, relay=array.pid, urls=array.urls[1:]))

    def _files(self, path: Path) -> list[Path]:
        """Return the backing files of both LUNs. They are fully written, so that no server benefits from holes."""
        files = [path / f"volume{number}.img" for number in range(len(_BLOCKS))]
        for file in files:
            if not file.exists():
                arrays.write_volume(file, self._size)
        return files

    def _array_arguments(self, path: Path) -> list[str]:
        volumes = zip(self._files(path), _BLOCKS, strict=True)
        return [argument for file, block in volumes for argument in ("--volume", arrays.volume_argument(file, block))]

    def _sparse(self, path: Path, count: int, size: int) -> list[str]:
        files = [path / f"volume{number}.img" for number in range(count)]
        for file in files:
            with file.open("ab") as volume:
                volume.truncate(size)
        return [argument for file in files for argument in ("--volume", arrays.volume_argument(file, _BLOCKS[0]))]
