# Runs the same scripts as a contributor does. See "Continuous integration" in CONTRIBUTING.md.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * 0" # the full suite, every Sunday
  workflow_dispatch:
    inputs:
      full:
        description: Run the full suite
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The default index serves torch's CUDA build, which is several GB larger.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
  # Otherwise launch/bootstrap.sh takes the newest Python on the runner.
  PYTHON: python3.11

jobs:
  quick:
    name: Linters and quick tests
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: |
            constraints.txt
            setup.cfg
      - run: tests/run.sh
      - run: .venv/bin/mypy

  ci:
    name: Quick and slow tests, or the full suite
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 360
    env:
      TIER: ${{ (github.event_name == 'schedule' || inputs.full) && '--full' || '' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: |
            constraints.txt
            setup.cfg
      # The tests of an installed copy are skipped without micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # This step runs without sudo, because pip ignores a cache that belongs to another user.
      - name: Create .venv
        run: |
          source launch/bootstrap.sh
          ensure_venv dev
      # The tests on emulated hosts are skipped without root. sudo resets the environment, so pass on what is needed.
      - name: Run .ci/run as root
        run: sudo env "PATH=$PATH" "PYTHON=$PYTHON" "PIP_EXTRA_INDEX_URL=$PIP_EXTRA_INDEX_URL" .ci/run ${TIER:+"$TIER"}

  macos:
    name: macOS on Apple silicon
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: |
            constraints.txt
            setup.cfg
      # The runner has more tools than a new Mac. Keep only Python and the commands that macOS ships.
      - name: Install, and run quickstart
        run: PYTHON=$(command -v "$PYTHON") PATH=/usr/bin:/bin:/usr/sbin:/sbin launch/run_cluster.sh
      - run: tests/run.sh
      - name: Run, interrupt, resume and report
        if: ${{ !cancelled() }}
        run: .venv/bin/pytest tests/platforms -k native

  windows:
    name: Windows
    runs-on: windows-latest
    timeout-minutes: 60
    steps:
      # The runner enables symbolic links, but a user's Git does not.
      - run: git config --global core.symlinks false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: |
            constraints.txt
            setup.cfg
      - run: python -m pip install --constraint constraints.txt . hypothesis pytest pytest-timeout setuptools
      - name: Run quickstart with the installed copy
        working-directory: ${{ runner.temp }}
        run: decentral run
      # tests/support/systems.py lists the tests that run on Windows.
      - run: python -m pytest -m "not (exhaustive or alone)"
