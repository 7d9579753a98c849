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
    name: ${{ matrix.steps }}
    runs-on: ubuntu-latest
    timeout-minutes: 300 # .ci/run has a shorter limit for each step.
    # As root on Debian, .ci/run installs the programs that the tests need. --init reaps the processes that tests orphan,
    # and --privileged lets tests create network namespaces and small disks.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size 2g
    env:
      # pip prefers the CPU build of torch from this index. The simulated CUDA device works only with that build.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    strategy:
      fail-fast: false
      matrix:
        steps: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '["long", "fresh"]'
          || '["quick", "real", "simulated churn", "other", "lint types package"]') }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Tests run the code of the released commits.
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iproute2 iptables
      - name: Check that the tests of the simulated CUDA device will not be skipped
        run: |
          make install
          .venv/bin/python -c 'from tests import cuda; raise SystemExit(cuda.why_unavailable() or None)'
      - run: .ci/run ${{ matrix.steps }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: reports of ${{ matrix.steps }}
          path: .reports
          include-hidden-files: true
          if-no-files-found: ignore
