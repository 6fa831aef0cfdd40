"""The seed that catches each mutant. The seeds move when the protocol changes, and one command finds them again."""

import json
from itertools import islice
from pathlib import Path

from tests.simulation.active_active_mutants import ACTIVE_ACTIVE_MUTANTS
from tests.simulation.campaign import SEEDS, results
from tests.simulation.features import draw_features
from tests.simulation.mutants import MUTANTS
from tests.simulation.world import run_seed

_FILE = Path(__file__).with_suffix(".json")
_MAX_SEEDS = 500


def _load() -> dict[str, int]:
    seeds: dict[str, int] = json.loads(_FILE.read_text())
    return seeds


def _kind_of_run(seed: int) -> tuple[object, ...]:
    """Return the features of a seed that decide which bugs it is able to find."""
    drawn = draw_features(seed)
    options = drawn.fencing, drawn.force, drawn.split_brain, drawn.power_loss_during_fetch, drawn.turned_back
    if drawn.change is not None:
        return drawn.is_active_active, drawn.change, drawn.schedule
    return drawn.is_active_active, drawn.schedule, drawn.pairs, drawn.has_operator, drawn.lossy, *map(bool, options)


def candidate_seeds(name: str, count: int) -> list[int]:
    """Return ``count`` seeds for a mutant: its stored seed, and the next ones with the same kind of run."""
    first = _load().get(name)
    if first is None:
        return list(range(name in ACTIVE_ACTIVE_MUTANTS, 2 * count, 2))
    kind = _kind_of_run(first)
    return list(islice((seed for seed in range(first, SEEDS, 2) if _kind_of_run(seed) == kind), count))


def refresh_catching_seeds(only: str | None, jobs: int) -> bool:
    """Store a seed for each mutant, or for ``only``, that fails only with it. Return False if a mutant has none."""
    are_all_caught = True
    for name in MUTANTS if only is None else (only,):
        seeds = candidate_seeds(name, _MAX_SEEDS)
        runs = (result for part in (seeds[:1], seeds[1:]) for result in results(part, name, jobs))
        caught = next((run for run in runs if run.violations and not run_seed(run.seed).violations), None)
        runs.close()
        if caught is None:
            print(f"{name}: NOT CAUGHT by {_MAX_SEEDS} seeds", flush=True)
            are_all_caught = False
            continue
        print(f"{name}: seed {caught.seed}: {caught.violations[0].splitlines()[0]}", flush=True)
        stored = _load() | {name: caught.seed}
        _FILE.write_text(json.dumps({each: stored[each] for each in MUTANTS if each in stored}, indent=2) + "\n")
    return are_all_caught
