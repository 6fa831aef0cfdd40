"""The three levels of testing: ``scripts/test``, ``.ci/run`` and ``scripts/check-release``.

``suites.py`` assigns each test to a suite, ``stages.py`` lists the commands of each level, and ``runner.py`` runs them.
This package needs only the standard library, because a level's first stage creates the virtual environment.
"""
