"""The entry point of ``pairvol-array``, which imports the command without garbage collection. [IO]"""

import gc
import sys


def main() -> int:
    """Run ``pairvol-array`` and return its exit status."""
    gc.disable()  # imports create many objects and hardly any garbage, so collections would only delay the start
    from target.cli.array import main as run_array
    from target.runtime.memory_tuning import tune_gc

    tune_gc()
    gc.enable()
    return run_array()


if __name__ == "__main__":
    sys.exit(main())
