"""The list of comparisons. Each has two sides, and each side is a server with a load."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from scripts.benchmark.loads import Client, Load

KIBIBYTE = 1024
_SPREAD = 4096
"""The number of 4 KiB blocks (16 MiB) that a scaling load accesses, regardless of the volume's size."""


@dataclass(frozen=True, slots=True)
class Side:
    """A load and the name under which ``Stage`` starts its server."""

    server: str
    load: Load


@dataclass(frozen=True, slots=True)
class Comparison:
    """Two sides whose results are divided, ``ours`` by ``other``.

    ``name`` identifies it in --only, JSON and thresholds. ``quick`` includes it in --quick. ``note`` is printed below
    the table.
    """

    name: str
    ours: Side
    other: Side
    quick: bool = False
    note: str = ""


def _size(length: int) -> str:
    return "1m" if length == 1024 * KIBIBYTE else f"{length // KIBIBYTE}k"


def _direction(load: Load) -> str:
    return "write" if load.write else "read"


def name_of(load: Load) -> str:
    """Return a name such as ``read-4k-qd32``. Random access, several sessions and digests each add a part."""
    parts = ["random"] if load.random else []
    parts += [_direction(load), _size(load.length), f"qd{load.depth}"]
    parts += [f"{load.sessions}-sessions"] if load.sessions > 1 else []
    parts += ["digests"] if load.digests else []
    return "-".join(parts)


def _versus(server: str, load: Load, quick: bool = False, note: str = "", ours: str = "array") -> Comparison:
    return Comparison(f"{name_of(load)}-vs-{server}", Side(ours, load), Side(server, load), quick, note)


def _both(length: int, depth: int) -> Iterator[Load]:
    yield Load(length * KIBIBYTE, depth)
    yield Load(length * KIBIBYTE, depth, write=True)


def basic_loads() -> Iterator[tuple[Load, bool]]:
    """Yield each single-session load of qemu-img bench, and whether --quick includes it."""
    for length, depth, quick in ((4, 1, True), (4, 32, True), (4, 128, False), (64, 32, False), (256, 16, True)):
        for load in _both(length, depth):
            yield load, quick
    for load in _both(1024, 8):
        yield load, False


def _versus_tgt() -> Iterator[Comparison]:
    for load, quick in basic_loads():
        yield _versus("tgt", load, quick)
    random_read = Load(4096, 32, random=True, client=Client.PERF)
    yield _versus("tgt", random_read, True)
    for sessions in (4, 16):
        many = Load(4096, 32, sessions=sessions, client=Client.OWN)
        yield _versus("tgt", many, sessions == 16)
        yield _versus("tgt", replace(many, write=True), sessions == 16)
    yield _versus("tgt", Load(4096, 32, write=True, random=True, client=Client.OWN), False)


def _versus_others() -> Iterator[Comparison]:
    for load in (*_both(4, 32), *_both(256, 16)):
        yield _versus("istgt", load)
    note = "vs nbdkit at QD 32: QEMU's NBD client keeps at most 16 requests in flight."
    for load in _both(4, 32):
        yield _versus("nbdkit", load, True, note)
    for load in _both(256, 16):
        yield _versus("nbdkit", load, True)
    for load in _both(4, 1):
        yield _versus("nbdkit", load, False)
    for load in _both(4, 32):
        yield _versus("nbdkit", replace(load, random=True), False, note)


def _feature_costs() -> Iterator[Comparison]:
    for length, depth in ((4, 32), (256, 16)):
        for load in _both(length, depth):
            own = replace(load, client=Client.OWN)
            digests = replace(own, digests=True)
            yield Comparison(f"digests-{name_of(load)}", Side("array", digests), Side("array", own), True)
    for length, depth in ((4, 32), (256, 16)):
        for load in _both(length, depth):
            yield Comparison(f"shim-{name_of(load)}", Side("shim", load), Side("array", load), True)


def _growth() -> Iterator[Comparison]:
    """Yield comparisons of a large configuration (ours) with a small one. A CPU ratio above 1 is the cost of scale."""
    load = Load(4096, 32, random=True, blocks=_SPREAD, client=Client.OWN)
    for one in (load, replace(load, write=True)):
        kind = _direction(one)
        units = replace(one, units=64, blocks=_SPREAD // 64)
        yield Comparison(
            f"growth-64-luns-{kind}", Side("array of 64 LUNs", units), Side("array of 64 MiB", one), not one.write
        )
        yield Comparison(
            f"growth-1tib-{kind}", Side("array of 1 TiB", one), Side("array of 64 MiB", one), not one.write
        )
        yield Comparison(
            f"growth-64-sessions-{kind}",
            Side("array of 64 MiB", replace(one, sessions=64)),
            Side("array of 64 MiB", one),
            not one.write,
        )


def _mirrored(other: str, suffix: str = "") -> Iterator[Comparison]:
    """Yield comparisons of writes to a P-VOL in PAIR with writes to the server ``other``."""
    for length, depth in ((4, 32), (4, 1), (256, 32), (256, 1)):
        load = Load(length * KIBIBYTE, depth, write=True, client=Client.OWN)
        sides = Side("volume in PAIR", load), Side(other, load)
        yield Comparison(f"pair-{name_of(load)}{suffix}", *sides, quick=length == 4 or bool(suffix))


def _stretched() -> Iterator[Comparison]:
    """Yield the comparisons of a stretched pair.

    Writes at the S-VOL are compared with writes at the P-VOL. Leased and confirmed reads at either replica are compared
    with reads of an unpaired volume.
    """
    for depth in (32, 1):
        load = Load(4096, depth, write=True, random=True, client=Client.OWN)
        sides = Side("stretched at the S-VOL", load), Side("stretched at the P-VOL", load)
        yield Comparison(f"stretched-{_direction(load)}-4k-qd{depth}", *sides)
        load = replace(load, write=False)
        for replica in ("P-VOL", "S-VOL"):
            sides = Side(f"leased at the {replica}", load), Side("volume in SMPL", load)
            yield Comparison(f"leased-read-4k-qd{depth}-{replica.lower()}", *sides)
            sides = Side(f"stretched at the {replica}", load), Side("volume in SMPL", load)
            yield Comparison(f"confirmed-read-4k-qd{depth}-{replica.lower()}", *sides)


def comparisons() -> list[Comparison]:
    """Return the standard comparisons in report order."""
    return [
        *_versus_tgt(),
        *_versus_others(),
        *_feature_costs(),
        *_growth(),
        *_mirrored("volume in SMPL"),
        *_stretched(),
    ]


def against_checkout() -> list[Comparison]:
    """Return the comparisons of --against: this checkout against another one, for unpaired and paired volumes."""
    loads = [load for load, _ in basic_loads()]
    loads.append(Load(4096, 32, random=True, client=Client.PERF))
    loads += [
        Load(4096, 32, write=write, sessions=count, client=Client.OWN) for count in (4, 16) for write in (False, True)
    ]
    loads += [Load(4096, 32, write=write, digests=True, client=Client.OWN) for write in (False, True)]
    unpaired = [
        replace(_versus("other checkout", load), name=f"{name_of(load)}-vs-other", quick=load.length != 64 * KIBIBYTE)
        for load in loads
    ]
    return [*unpaired, *_mirrored("other checkout's volume in PAIR", "-vs-other")]


def matching_names(names: Collection[str], patterns: Collection[str]) -> set[str]:
    """Return the names that match a pattern. An exact name matches only itself, others as a glob or a substring."""
    matches: set[str] = set()
    for pattern in patterns:
        if pattern in names:
            matches.add(pattern)
        else:
            matches |= {name for name in names if fnmatchcase(name, pattern) or pattern in name}
    return matches
