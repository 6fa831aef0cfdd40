# The job calls one script of the project, so a failure can be repeated on any machine. See CONTRIBUTING.md.
name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run
