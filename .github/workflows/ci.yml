# Each job calls one script of the project, so a failure can be repeated on any machine. See CONTRIBUTING.md.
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
  # These scripts need no root.
  user:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        command:
          - scripts/test
          - scripts/docs
    steps:
      - uses: actions/checkout@v5
      - run: ${{ matrix.command }}

  workflows:
    name: scripts/check-workflows
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/check-workflows

  # These scripts need Debian's packages, or root for mounts, namespaces and loop devices.
  debian:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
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
        command:
          - scripts/test-debian --install
          - scripts/test --system --install
    steps:
      - uses: actions/checkout@v5
      - run: ${{ matrix.command }}
