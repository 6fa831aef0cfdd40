"""A runner for libiscsi's conformance suite (``iscsi-test-cu``) against every kind of volume.

``scripts/verify libiscsi`` starts it. The modules are:

    kinds.py          the kinds of volume, and the suites that run on each
    suite_output.py   the parser of the tool's output
    matrix.py         the result table, and the lists of failed tests and of tests that never ran
    suite_run.py      the array and tool processes
    __main__.py       the command line
"""
