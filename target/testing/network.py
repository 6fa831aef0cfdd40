"""The parts between two test sites: the replication link, the witness and reserved TCP ports. [IO]"""

import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.replication.witness.server import WitnessServer

log = logging.getLogger("pairvol.faults")

MAX_DELAY_SECONDS = 60.0


@contextmanager
def reserve_port() -> Iterator[Address]:
    """Yield a free loopback address, which the kernel assigns to no other socket while its server is down.

    The reserving socket does not listen. A server can therefore bind the address too, and without a server,
    connections are refused.
    """
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield Address(*reservation.getsockname())


class Link:
    """The replication link between two sites. Its faults affect neither hosts nor the witness.

    It is a proxy at ``address`` that forwards to ``target``. ``wait_for_loss`` blocks until the arrays have detected a
    cut. A new link holds its connections until :meth:`restore`, so that the first one waits for the second site.
    """

    def __init__(self, target: Address, wait_for_loss: Callable[[], None]) -> None:
        self.target = target
        self.is_cut = False
        self._wait_for_loss = wait_for_loss

        with ExitStack() as stack:
            self._proxy = LinkProxy(target)
            self._proxy.hold()
            self._thread = LoopThread("replication link")
            stack.callback(self._thread.stop)

            self.address = Address(*self._thread.run(self._proxy.listen()))
            stack.callback(lambda: self._thread.run(self._proxy.close()))
            stack.callback(self._thread.call, partial(self._proxy.cut, CutMode.RESET))
            self._exit_stack = stack.pop_all()

    def close(self) -> None:
        """Stop the proxy. May be called more than once."""
        self._exit_stack.close()

    def delay(self, seconds: float) -> None:
        """Delay the traffic in each direction by at least ``seconds``; 0 ends the delay. Raises UserError."""
        if not (isinstance(seconds, int | float) and 0 <= seconds <= MAX_DELAY_SECONDS):
            raise UserError(f"link.delay({seconds!r}): give 0 to {MAX_DELAY_SECONDS:g} seconds, such as 0.02")
        log.info("replication link: delayed by %g s", seconds)
        self._proxy.delay = seconds

    def cut(self, *, silent: bool = False) -> None:
        """Close the link's connections and reject new ones. Returns once the arrays report the link as down.

        With ``silent``, the traffic vanishes instead. The call returns at once, and the arrays have to time out.
        Without it, TimeoutError is raised if the arrays do not report the loss.
        """
        log.info("replication link: cut%s", " silently" if silent else "")
        self._thread.call(partial(self._proxy.cut, CutMode.SILENT if silent else CutMode.RESET))
        self.is_cut = True
        if not silent:
            self._wait_for_loss()

    def restore(self) -> None:
        """End a cut. Does not wait for the arrays to reconnect, and does not end a delay."""
        if self.is_cut:
            log.info("replication link: restored")
        self._thread.call(self._proxy.restore)
        self.is_cut = False


class Witness:
    """The built-in witness at ``url``, without TLS. It persists its keys in ``directory``. Raises UserError."""

    def __init__(self, directory: Path) -> None:
        with ExitStack() as stack:
            self._server = WitnessServer(directory, stack.enter_context(reserve_port()))
            self._thread = LoopThread("witness")
            stack.callback(self._thread.stop)
            self.url = self._server.url
            self.is_running = False
            self.start()
            stack.callback(self.stop)
            self._exit_stack = stack.pop_all()

    def close(self) -> None:
        """Stop the witness for good. May be called more than once."""
        self._exit_stack.close()

    def start(self) -> None:
        """Start the witness again, with the same URL and keys. Does nothing if it is running."""
        if not self.is_running:
            self._thread.run(self._server.start())
            self.is_running = True

    def stop(self) -> None:
        """Close the witness's connections and refuse new ones. Does nothing if it is stopped."""
        if self.is_running:
            log.info("witness: stopping")
        self._thread.run(self._server.stop())
        self.is_running = False


@contextmanager
def running_witness(directory: Path) -> Iterator[str]:
    """Run the built-in witness in a thread, without TLS, on a free port of 127.0.0.1, and yield its URL.

    The keys are persisted in ``directory``. Raises UserError.
    """
    with closing(Witness(directory)) as witness:
        yield witness.url
