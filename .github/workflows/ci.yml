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
    name: ${{ matrix.steps }} (Python ${{ matrix.python }}, ${{ matrix.versions }} versions)
    runs-on: ubuntu-latest
    timeout-minutes: 360 # .ci/run has a shorter limit for each step.
    # As root on Debian, .ci/run installs the programs that the tests need. --init reaps the processes that tests orphan,
    # and --privileged lets tests create network namespaces and small disks.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init --privileged --shm-size 2g
    env:
      # pip prefers the CPU build of torch from this index. The simulated CUDA device works only with that build.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      PYTHON: /usr/local/bin/python3 # make would prefer Debian's python3.11.
      LOCK: ${{ matrix.versions == 'newest' && '/dev/null' || 'constraints.txt' }}
    strategy:
      fail-fast: false
      # The first list runs at night, and the second for every change.
      matrix:
        include: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '[
          {"python": "3.11", "versions": "locked", "steps": "long-real"},
          {"python": "3.11", "versions": "locked", "steps": "long-bench"},
          {"python": "3.11", "versions": "locked", "steps": "long-simulated long-other"},
          {"python": "3.11", "versions": "locked", "steps": "fresh"},
          {"python": "3.12", "versions": "locked", "steps": "quick other package"},
          {"python": "3.13", "versions": "locked", "steps": "quick other package"},
          {"python": "3.14", "versions": "locked", "steps": "quick real other package"},
          {"python": "3.14", "versions": "newest", "steps": "quick real other"}
          ]' || '[
          {"python": "3.11", "versions": "locked", "steps": "quick"},
          {"python": "3.11", "versions": "locked", "steps": "real"},
          {"python": "3.11", "versions": "locked", "steps": "simulated churn"},
          {"python": "3.11", "versions": "locked", "steps": "other"},
          {"python": "3.11", "versions": "locked", "steps": "lint types docs package"}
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
      - name: Install the newest Python for the run that mixes it with the oldest
        if: matrix.steps == 'long-real'
        run: |
          python3 -m venv /tmp/uv
          /tmp/uv/bin/pip install --quiet uv
          /tmp/uv/bin/uv python install 3.14
          make install PYTHON="$(/tmp/uv/bin/uv python find 3.14)" VENV=.venv/python3.14
      - run: .ci/run ${{ matrix.steps }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: ${{ !cancelled() }}
        with:
          name: reports of ${{ matrix.steps }} on ${{ matrix.python }} with ${{ matrix.versions }} versions
          path: .reports
          include-hidden-files: true
          if-no-files-found: ignore
