"""How a trainer's threads are set up."""

import pytest

from atoll.node.islands.trainer.base_supervisor import thread_variables


@pytest.fixture(autouse=True)
def no_own_policy(monkeypatch):
    for name in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY"):
        monkeypatch.delenv(name, raising=False)


def test_idle_threads_soon_leave_their_core_to_another_node():
    assert thread_variables(None) == {"GOMP_SPINCOUNT": "300"}
    assert thread_variables(3) == {"GOMP_SPINCOUNT": "300", "OMP_NUM_THREADS": "3"}


@pytest.mark.parametrize("name", ["GOMP_SPINCOUNT", "OMP_WAIT_POLICY"])
def test_the_users_own_policy_stays(monkeypatch, name):
    monkeypatch.setenv(name, "ACTIVE")
    assert thread_variables(None) == {}
