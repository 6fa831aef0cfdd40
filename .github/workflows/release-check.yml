# The release check, each night and on request. `scripts/check-release --help` lists its stages.
name: Release check

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: scripts/check-release
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The stages need Debian's packages, and root for mounts, namespaces and loop devices.
    container:
      image: python:3.14-bookworm
      options: --init --privileged --volume /dev:/dev
    env:
      # The runner's user owns the checkout, so git would refuse to read it as root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests take the previous release from the history
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/check-release
