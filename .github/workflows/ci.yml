name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # Mondays: the slow tests, real stacks, public programs, the newest Python, torch and libraries, and those that users have
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  PIP_NO_CACHE_DIR: "1" # torch with CUDA takes much of the disk

jobs:
  check:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04 # has kubectl, Chrome and iptables
    timeout-minutes: 60
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix: # .ci/run has one machine, and so runs only a part of the extended tests
        include:
          - { name: checks and fast tests, verbs: check test }
          - { name: real nodes, verbs: test-extended, tests: tests/integration tests/released }
          - { name: long files, verbs: test-extended, tests: --ignore=tests/integration --ignore=tests/released }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: make ${{ matrix.verbs }}
        env:
          ONLY_TESTS: ${{ matrix.tests }}

  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        verb: [test-slow, campaign, rehearsal]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: make ${{ matrix.verb }}

  programs:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      UV_TORCH_BACKEND: cpu # the build for CUDA takes much of the disk
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Install the library that OpenCV needs
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends libgl1
      - run: make programs

  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.x"
          check-latest: true
      - run: make check-newest TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu

  pythons:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      UV_TORCH_BACKEND: cpu # the build for CUDA takes much of the disk
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Fetch uv's own build of Python, which the check prefers to conda-forge's for its venv
        run: pipx run uv python install 3.13
      - run: make check-pythons
