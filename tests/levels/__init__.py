"""The three levels of testing: ``scripts/test``, ``.ci/run`` and ``scripts/check-release``.

``stages.py`` lists the commands of each level, and ``runner.py`` runs them. Both need only the standard library,
because a level's first stage creates the virtual environment. The other modules select and order the tests for
``tests/conftest.py``.
"""
