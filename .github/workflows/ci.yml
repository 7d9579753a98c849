name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.steps }} (${{ matrix.versions }} versions)
    runs-on: ubuntu-latest
    timeout-minutes: 360 # .ci/run has a shorter limit for each step.
    # As root on Debian, .ci/run installs the programs that the tests need. --init reaps the processes that tests orphan,
    # and --privileged lets tests create network namespaces and small disks.
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 2g
    env:
      # pip prefers the CPU build of torch from this index. It is much smaller.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      LOCK: ${{ matrix.versions == 'newest' && '/dev/null' || 'constraints.txt' }}
    strategy:
      fail-fast: false
      # The first list runs at night, and the second for every change.
      matrix:
        include: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '[
          {"versions": "locked", "steps": "long-real"},
          {"versions": "locked", "steps": "long-bench"},
          {"versions": "locked", "steps": "long-simulated long-other"},
          {"versions": "locked", "steps": "fresh"},
          {"versions": "newest", "steps": "quick real other"}
          ]' || '[
          {"versions": "locked", "steps": "quick"},
          {"versions": "locked", "steps": "real"},
          {"versions": "locked", "steps": "simulated churn"},
          {"versions": "locked", "steps": "other"},
          {"versions": "locked", "steps": "lint types docs package"}
          ]') }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # Tests run the code of the released commits.
          persist-credentials: false
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tests of the simulated CUDA device will not be skipped
        if: matrix.versions == 'locked'
        run: |
          make install
          .venv/bin/python -c 'from tests import cuda; raise SystemExit(cuda.why_unavailable() or None)'
      - run: .ci/run ${{ matrix.steps }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: ${{ !cancelled() }}
        with:
          name: reports of ${{ matrix.steps }} with ${{ matrix.versions }} versions
          path: .reports
          include-hidden-files: true
          if-no-files-found: ignore
