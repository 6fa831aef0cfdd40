"""The setups that the tests and the benchmarks share, built on the child processes of ``target.testing.harness``.

``sites`` and ``managed_sites`` start two arrays, ``witness`` and ``broker`` their supporting services.
``configuration`` writes configuration files, and ``environment`` cleans the environment of child processes.
"""
