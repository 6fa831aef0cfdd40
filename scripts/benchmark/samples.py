"""Measured samples, and the ratios and statistics computed from them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from statistics import median, quantiles


@dataclass(frozen=True, slots=True)
class Sample:
    """One run of a client against one server.

    ``seconds`` is elapsed time, the other times are CPU time, and ``length`` is the bytes per operation.
    """

    operations: int
    seconds: float
    length: int
    server_seconds: float
    client_seconds: float
    relay_seconds: float = 0.0
    """CPU time of the shim between client and array, or of the peer array."""

    @property
    def rate(self) -> float:
        """Operations per second."""
        return self.operations / self.seconds

    @property
    def throughput(self) -> float:
        """Bytes per second."""
        return self.rate * self.length

    @property
    def server_cost(self) -> float:
        """CPU seconds of the server per operation."""
        return self.server_seconds / self.operations

    @property
    def client_cost(self) -> float:
        return self.client_seconds / self.operations

    @property
    def relay_cost(self) -> float:
        return self.relay_seconds / self.operations


class Quantity(Enum):
    """The ratio or statistic that a threshold applies to. The value is its name in the JSON file."""

    RATE = "rate"
    LATENCY = "latency"
    SERVER_CPU = "server CPU per operation"
    SHIM_CPU = "shim's CPU / array's CPU"
    VALUE = "value"
    P99 = "99th percentile of the figures"
    GREATEST = "greatest of the figures"


@dataclass(frozen=True, slots=True)
class Pair:
    """One round of a comparison: a run of each side, back to back. Not a replication pair."""

    ours: Sample
    other: Sample

    def ratio(self, quantity: Quantity) -> float:
        """Return ``ours`` divided by ``other``. For SHIM_CPU, return the shim's CPU time divided by the array's."""
        match quantity:
            case Quantity.RATE:
                return self.ours.rate / self.other.rate
            case Quantity.LATENCY:  # at queue depth 1, latency is the inverse of the rate
                return self.other.rate / self.ours.rate
            case Quantity.SERVER_CPU:
                return self.ours.server_cost / self.other.server_cost
            case Quantity.SHIM_CPU:
                return self.ours.relay_seconds / self.ours.server_seconds
            case Quantity.VALUE | Quantity.P99 | Quantity.GREATEST:
                raise ValueError("this quantity applies to single measures, not to comparisons")


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum and maximum of a series."""

    middle: float
    least: float
    greatest: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> "Spread":
        """Summarize ``figures``. Raises ValueError if it is empty."""
        if not figures:
            raise ValueError("no figures")
        return cls(median(figures), min(figures), max(figures))


def ratios(pairs: Sequence[Pair], quantity: Quantity) -> Spread:
    """Summarize the per-round ratios. Unlike a ratio of medians, this cancels out periods of a slow machine."""
    return Spread.of([pair.ratio(quantity) for pair in pairs])


def middle(samples: Sequence[Sample], figure: Callable[[Sample], float]) -> float:
    """Return the median of ``figure`` over the samples."""
    return median(figure(sample) for sample in samples)


@dataclass(frozen=True, slots=True)
class Value:
    """The result of a single measure: its figures, their unit, and a note on the conditions."""

    figures: tuple[float, ...]
    unit: str
    note: str = ""

    @property
    def middle(self) -> float:
        return median(self.figures)

    def figure(self, quantity: Quantity) -> float:
        """Return the 99th percentile for P99, the maximum for GREATEST, and otherwise the median."""
        match quantity:
            case Quantity.P99:
                return quantiles(self.figures, n=100, method="inclusive")[98] if self.figures[1:] else self.figures[0]
            case Quantity.GREATEST:
                return max(self.figures)
            case _:
                return self.middle
