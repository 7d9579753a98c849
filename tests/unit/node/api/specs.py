"""Reads the model of a manifest."""

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table


def spec(manifest):
    return spec_of(read_model_table(manifest.model))
