name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.number || github.run_id }}
  cancel-in-progress: true

env:
  TEST_TIME_SCALE: "2"

jobs:
  unprivileged:
    name: make ${{ matrix.target }} on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [demo test, check]
        python: ["3.15"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make ${{ matrix.target }}

  macos:
    name: swarmctl and the Python client on macOS
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python -m pip install --editable ".[test]"
      - run: python -m pytest --noconftest tests/shell/cli/test_macos_client.py

  full:
    name: make test-full SHARD=${{ matrix.shard }}/6
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    # The tests use Debian's packages and start their own Docker engines and network namespaces.
    container:
      image: debian:12
      options: --privileged --volume /tmp
    steps:
      - run: apt-get update && apt-get install -y bzip2 ca-certificates curl git make python3
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests run earlier releases from the history.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: micromamba create -y -q -p /opt/python -c conda-forge python=3.15
      - run: make test-deps test-full PYTHON=/opt/python/bin/python3 SHARD=${{ matrix.shard }}/6

  explore:
    name: make explore
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: make explore
      - name: Show the seeds to commit
        if: failure()
        run: git diff -- tests/saved_seeds.txt
