"""The Python suites and benchmarks. Each runs from the repository's root, as `python3 -m loadtest.GROUP.NAME`."""
