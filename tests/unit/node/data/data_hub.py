"""A fixture that serves data sets from a mock Hub."""

import pytest

from tests.support.mock_hub import MockHub

from .inputs import DOCS, README, jsonl, parquet


@pytest.fixture
def hub(monkeypatch):
    import huggingface_hub
    from huggingface_hub import constants

    files = {f"data/train-{n}.parquet": parquet([{"text": f"{n} {text}"} for text in DOCS]) for n in range(12)}
    with MockHub(files | {"README.md": README.encode(), "data/validation.jsonl": jsonl()}) as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.endpoint)
        template = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr("time.sleep", lambda seconds: None)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        huggingface_hub.close_session()
        yield server
        huggingface_hub.close_session()
