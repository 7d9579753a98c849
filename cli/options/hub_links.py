"""The callbacks with which the options for a model and for data accept a link to the Hugging Face Hub."""

from atoll.node.hub.links import data_source, model_name


def read_model(text: str | None) -> str | None:
    return text and model_name(text)


def read_sources(words: list[str] | None) -> list[str] | None:
    return words and [data_source(word) for word in words]
