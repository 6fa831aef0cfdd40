"""The process harness that the tests, the demo and the benchmarks share.

``arrays`` starts an array or a shim, ``sites`` two arrays with pairs between them, ``witness`` and ``broker`` their
supporting services. ``configuration`` writes configuration files, and ``waiting`` polls a condition with a deadline.
"""
