"""The entry point of ``pairvol``. [IO]"""

import gc
import sys


def main() -> int:
    """Run ``pairvol`` and return its exit status."""
    gc.disable()  # imports create many objects and hardly any garbage, so collections would only delay the start
    from storage_model.process.standard_streams import line_buffered_output
    from target.cli.main import main as run

    with line_buffered_output():
        return run()


if __name__ == "__main__":
    sys.exit(main())
