"""``python -m pairvol``, which is the ``pairvol`` command of this interpreter. [IO]"""

import sys

from pairvol._imports import prepare_imports

if __name__ == "__main__":
    try:
        prepare_imports()  # -m puts the working directory first on the path, and that may have its own ``target``
    except ImportError as error:
        sys.exit(f"pairvol: {error}")

    from target.__main__ import main

    sys.exit(main())
