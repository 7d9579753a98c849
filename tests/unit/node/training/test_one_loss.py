"""The shift from inputs to targets and the loss each have one place."""

import re

from tests.support.source_tree import INSTALLED, sources

SHIFT = re.compile(
    r"""
    \[(?::|\.\.\.),\ (?:1:|:-1)\](?!\ ==\ 0)  # `positions[:, 1:] == 0` only looks for a second example.
    | \btokens\.shape\[-?1\]\ -\ 1
    """,
    re.VERBOSE,
)
LOSS = re.compile(r"\b(?:F|functional)\.(?:cross_entropy|nll_loss|kl_div)\(|\b(?:network|model)\.loss\(")


def files_with(pattern):
    paths = [path for path in sources("node") if pattern.search(path.read_text(encoding="utf-8"))]
    return [path.relative_to(INSTALLED / "node").as_posix() for path in paths]


def test_three_files_know_the_shift():
    expected = ["data/samples.py", "data/sequences.py", "models/device_batch.py"]
    assert files_with(SHIFT) == expected, "use the inputs, the targets and the length of a batch"


def test_one_file_computes_losses():
    assert files_with(LOSS) == ["models/loss.py"]
