"""Lines about clients in a log, as many as ``storage_model.process.log_rate_limit`` allows. [IO]

How many lines about clients go into the log: neither a flood of them nor one that returns for ever fills a disk.
"""

import asyncio
import logging

from storage_model.options.address import address_group

# At once, of one address and of all: a probe that returns every second is as good as silent after a minute or two, and
# a site that starts is still written of host by host.
PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS = (100, 200), (1000, 4000)


class RateLimitedLog:
    """Lines in ``log``: ``burst`` at once about one client, ``burst_of_all`` about all together."""

    def __init__(self, log: logging.Logger, burst: int, burst_of_all: int) -> None:
        self._log = log
        self._limit = ClientLogRateLimit(burst, burst_of_all)

    def should_log(self, client: str) -> bool:
        """Whether the line that is due may be written; says before it how many were left out."""
        left_out = self._limit.try_acquire(asyncio.get_running_loop().time(), client)
        if left_out:
            self._log.warning("%d lines such as the next were left out", left_out)
        return left_out is not None


MAX_TRACKED_CLIENTS = 1024


class LogRateLimit:
    """``burst`` lines at once, and ``per_second`` in the long run. ``now`` is monotonic seconds."""

    def __init__(self, burst: int = 200, per_second: float = 20.0) -> None:
        self._burst = burst
        self._per_second = per_second
        self._tokens = float(burst)
        self._refilled_at = 0.0
        self._suppressed = 0

    def try_acquire(self, now: float) -> int | None:
        """None: leave the line out. Else write it; the number is of lines that were left out since the last one."""
        self._tokens = min(self._burst, self._tokens + max(0.0, now - self._refilled_at) * self._per_second)
        self._refilled_at = now
        if self._tokens < 1:
            self._suppressed += 1
            return None
        self._tokens -= 1
        left_out, self._suppressed = self._suppressed, 0
        return left_out


class ClientLogRateLimit:
    """A budget for each address, within one for all of them.

    Whoever returns every second is written of ``burst`` times, and then twice a minute. Of many addresses those that
    were quiet longest are forgotten; the budget for all holds.
    """

    def __init__(self, burst: int, burst_of_all: int) -> None:
        self._burst = burst
        self._clients: dict[str, LogRateLimit] = {}  # the latest is the last
        self._global_limit = LogRateLimit(burst_of_all, per_second=2.0)
        self._suppressed = 0

    def try_acquire(self, now: float, host: str) -> int | None:
        """Answer like :meth:`LogRateLimit.spend`, for the client at ``host``.

        Lines left out are counted for all clients together.
        """
        client = address_group(host)
        budget = self._clients.pop(client, None) or LogRateLimit(self._burst, per_second=1 / 30)
        self._clients[client] = budget
        if len(self._clients) > MAX_TRACKED_CLIENTS:
            del self._clients[next(iter(self._clients))]
        if budget.try_acquire(now) is None or self._global_limit.try_acquire(now) is None:
            self._suppressed += 1
            return None
        left_out, self._suppressed = self._suppressed, 0
        return left_out
