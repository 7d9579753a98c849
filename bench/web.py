"""Measures the web page of a large generated run: ``python -m bench.web``.

A monitor process receives the history of a run, and is then restarted on the stored file. Headless Chromium opens the
page and watches for a minute, while a new commit arrives with every poll. A run of 3 peers and 100 commits is measured
first, as the baseline for the time to draw and for the memory. Requires Linux and Chromium.
"""

import argparse
import statistics
import tempfile
import time
from importlib import import_module
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from atoll.protocol.status.poller import EVERY
from atoll.protocol.status.stored import HISTORY_FILE

from .support.common import machine

# These helpers are shared with the tests, which are not type-checked.
browsing: Any = import_module("tests.support.browser")
runs: Any = import_module("tests.unit.bootstrap.monitor.runs")


def peak_memory(pid: int) -> float:
    """Return the peak resident memory of a process in MB."""
    return int(Path(f"/proc/{pid}/status").read_text("utf-8").partition("VmHWM:")[2].split()[0]) * 1.024e-3


def measure(browser: Any, folder: Path, peer_count: int, commits: int, seconds: float) -> dict[str, float]:
    """Return the figures for one run. The traffic is measured for ``seconds``, if that is not 0."""
    peers, start = [runs.peer(number) for number in range(peer_count)], time.time() - 10 * commits
    run, figures = replace(runs.RUN, outer_steps=2 * commits), {}
    with browsing.MonitorProcess(run, folder) as monitor:
        for first in range(1, commits + 1, 500):
            monitor.send(runs.steps(first, min(first + 499, commits), peers, start=start))
        while f'"outer_step":{commits},' not in browsing.fetch(monitor.url + "api/run?limit=0"):
            time.sleep(0.2)
        figures["peak MB while storing"] = peak_memory(monitor.popen.pid)
    figures["history MB"] = (folder / HISTORY_FILE).stat().st_size / 1e6

    with browsing.MonitorProcess(run, folder) as monitor:
        monitor.send(runs.steps(commits, commits, peers, start=start))
        browsing.fetch(monitor.url + "api/run")
        draws = []
        for _ in range(3):
            page, problems = browsing.open_page(browser, monitor.url)
            page.wait_for_selector("#chart polyline.validation")
            draws.append(page.evaluate("performance.now()") / 1000)
            if len(draws) < 3:
                page.close()
        figures["seconds to draw"] = statistics.median(draws)
        requests: list[Any] = []
        page.on("requestfinished", lambda request: requests.append(request))
        began = time.monotonic()
        while time.monotonic() - began < seconds:
            commits += 1
            monitor.send(runs.steps(commits, commits, peers, start=start))
            page.wait_for_timeout(1000 * EVERY)
        if seconds:
            minutes = (time.monotonic() - began) / 60
            total = sum(sum(request.sizes().values()) for request in list(requests))
            figures["kB a minute, with headers"] = total / 1e3 / minutes
        figures["peak MB while serving"] = peak_memory(monitor.popen.pid)
        page.close()
        if problems:
            raise SystemExit(f"the page reported errors: {problems}")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=500)
    parser.add_argument("--commits", type=int, default=100_000)
    options = parser.parse_args()
    if browsing.CHROMIUM is None:
        parser.error("chromium is not on the PATH")
    print(machine())
    with browsing.chromium() as browser, tempfile.TemporaryDirectory() as a, tempfile.TemporaryDirectory() as b:
        small = measure(browser, Path(a), 3, 100, 0)
        large = measure(browser, Path(b), options.peers, options.commits, 60)
    for name, value in large.items():
        baseline = f"  ({value / small[name]:.2f} times the small run's {small[name]:.2f})" if small.get(name) else ""
        print(f"{name:28}{value:8.2f}{baseline}")


if __name__ == "__main__":
    main()
