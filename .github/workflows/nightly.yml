# The checks that take too long for each push. `scripts/nightly --help` describes the stages.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stage:
    name: scripts/nightly ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The stages need Debian's packages, and root for mounts, namespaces and loop devices.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --volume /dev:/dev
    env:
      # The runner's user owns the checkout, so git would refuse to read it as root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    strategy:
      fail-fast: false
      matrix:
        stage: [tests, pythons, lowest, simulation, drills, benchmark, release]
    steps:
      - uses: actions/checkout@v5
      - if: matrix.stage == 'pythons'
        uses: mamba-org/setup-micromamba@v2
      - run: scripts/nightly ${{ matrix.stage }}
