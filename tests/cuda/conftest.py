"""Runs the test functions of this folder in one other process, which has the simulated device.

Their arguments travel to that process, so they can use parameters and folders, but not ``monkeypatch``.
"""

import importlib
import multiprocessing
import os
import warnings
from concurrent.futures import ProcessPoolExecutor

import pytest

from atoll import hub_code

from . import install, why_unavailable


@pytest.fixture(scope="session", autouse=True)
def device_process(tmp_path_factory):
    if why := why_unavailable():
        pytest.skip(why)
    cache = str(tmp_path_factory.mktemp("atoll-cache"))
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _start, (cache,)) as pool:
        yield pool


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    pool = pyfuncitem.funcargs["device_process"]
    pool.submit(_call, pyfuncitem.module.__name__, pyfuncitem.originalname, arguments).result()
    return True


def _start(cache):
    os.environ.update(ATOLL_CACHE=cache, XDG_STATE_HOME=cache, OMP_NUM_THREADS="1")
    hub_code.forbid()  # As in a node. On import, that package warns of a deprecation.
    install()


def _call(module, function, arguments):
    from .card import card

    test = getattr(importlib.import_module(module), function)
    card.replace()
    try:
        with warnings.catch_warnings(action="error"):
            warnings.filterwarnings("ignore", "`torch.jit.script", DeprecationWarning)
            test(**arguments)
    except pytest.fail.Exception as failure:  # It cannot travel between processes.
        raise AssertionError(str(failure)) from failure
