"""Token-bucket rate limits for log lines, so that floods and endlessly retrying clients cannot fill a disk. [IO]"""

import asyncio
import logging

from storage_model.options.address import address_group

# Burst sizes (per address, total). A probe that connects every second is almost silenced after a minute or two,
# but every host of a site that is starting up is still logged.
PRE_LOGIN_LOG_BURSTS = (100, 200)
SESSION_LOG_BURSTS = (1000, 4000)
MAX_TRACKED_CLIENTS = 1024


class LogRateLimit:
    """A token bucket that allows bursts of ``burst`` log lines and a sustained rate of ``per_second``."""

    def __init__(self, burst: int = 200, per_second: float = 20.0) -> None:
        self._burst = burst
        self._per_second = per_second
        self._tokens = float(burst)
        self._refilled_at = 0.0
        self._suppressed = 0

    def try_acquire(self, now: float) -> int | None:
        """Take a token at monotonic time ``now`` (seconds).

        Returns None if the line must be suppressed, else the number of lines suppressed since the last logged one.
        """
        self._tokens = min(self._burst, self._tokens + max(0.0, now - self._refilled_at) * self._per_second)
        self._refilled_at = now
        if self._tokens < 1:
            self._suppressed += 1
            return None
        self._tokens -= 1
        suppressed = self._suppressed
        self._suppressed = 0
        return suppressed


class ClientLogRateLimit:
    """One token bucket per client address, plus a global one.

    A client that retries every second is logged ``burst`` times and then twice a minute. Beyond MAX_TRACKED_CLIENTS,
    the least recently seen address is dropped; the global limit still applies.
    """

    def __init__(self, burst: int, total_burst: int) -> None:
        self._burst = burst
        self._clients: dict[str, LogRateLimit] = {}  # in LRU order
        self._global_limit = LogRateLimit(total_burst, per_second=2.0)
        self._suppressed = 0

    def try_acquire(self, now: float, host: str) -> int | None:
        """Take a token for the client at ``host``, at monotonic time ``now`` (seconds).

        Returns None if the line must be suppressed, else the number of lines suppressed, for any client, since the last
        logged one.
        """
        # Reinsertion keeps the dict in LRU order.
        client = address_group(host)
        client_limit = self._clients.pop(client, None) or LogRateLimit(self._burst, per_second=1 / 30)
        self._clients[client] = client_limit
        if len(self._clients) > MAX_TRACKED_CLIENTS:
            del self._clients[next(iter(self._clients))]

        # The client's bucket comes first, so that a silenced client does not drain the global one.
        if client_limit.try_acquire(now) is None or self._global_limit.try_acquire(now) is None:
            self._suppressed += 1
            return None

        suppressed = self._suppressed
        self._suppressed = 0
        return suppressed


class RateLimitedLog:
    """A rate limit for ``log``, with bursts of ``burst`` lines per client and ``total_burst`` lines in total."""

    def __init__(self, log: logging.Logger, burst: int, total_burst: int) -> None:
        self._log = log
        self._limit = ClientLogRateLimit(burst, total_burst)

    def should_log(self, client: str) -> bool:
        """Return whether a line about ``client`` may be logged. If so, first log the number of suppressed lines."""
        suppressed = self._limit.try_acquire(asyncio.get_running_loop().time(), client)
        if suppressed:
            self._log.warning("log rate limit: %d messages similar to the next were suppressed", suppressed)
        return suppressed is not None


def limit_library_log(log: logging.Logger) -> None:
    """Limit the rate of a library's logger, in which a client may be able to provoke a traceback per request."""
    limit = LogRateLimit(burst=10, per_second=1 / 30)
    log.addFilter(lambda record: limit.try_acquire(record.created) is not None)
