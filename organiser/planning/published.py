"""Finds the published model whose pre-training a plan is nearest to."""

import math
from dataclasses import dataclass

from atoll.protocol.base.units import format_count

from .job import Job
from .units import LARGEST_BYTE_VOCABULARY

MOST_DISTANCE = math.log(5)
"""A model with five times the parameters or the tokens, or about three times both, is no useful comparison."""


@dataclass(frozen=True)
class Published:
    """A dense model that was pre-trained on general text. Its ``parameters`` include the embeddings."""

    name: str
    parameters: float
    tokens: float
    source: str

    def distance(self, job: Job) -> float:
        return math.hypot(math.log(job.shape.trained / self.parameters), math.log(job.real_tokens / self.tokens))

    def describe(self) -> str:
        sizes = f"{format_count(self.parameters)} parameters, {format_count(self.tokens)} tokens"
        return f"{self.name} ({sizes}), if the data is general text"


CEREBRAS = "https://huggingface.co/cerebras/Cerebras-GPT-111M"
LLM_C = "https://github.com/karpathy/llm.c"
PYTHIA = "https://github.com/EleutherAI/pythia"
MODELS = (
    *(Published("Cerebras-GPT", size, 20 * size, CEREBRAS) for size in (111e6, 256e6, 590e6, 1.3e9, 2.7e9, 6.7e9)),
    Published("llm.c's GPT-2", 124e6, 10e9, LLM_C),
    Published("llm.c's GPT-2", 350e6, 31.5e9, LLM_C),
    Published("llm.c's GPT-2", 774e6, 150e9, LLM_C),
    *(Published("Pythia", size, 300e9, PYTHIA) for size in (70e6, 160e6, 410e6, 1.4e9, 12e9)),
    Published("TinyLlama", 1.1e9, 3e12, "arXiv:2401.02385"),
    Published("Llama 2", 7e9, 2e12, "https://github.com/facebookresearch/llama"),
)


def nearest_model(job: Job) -> Published | None:
    """Return the model with the most similar size and tokens, unless none is near or the run is of another kind."""
    if job.is_tuned or job.shape.experts or job.shape.vocab <= LARGEST_BYTE_VOCABULARY:
        return None
    nearest = min(MODELS, key=lambda model: model.distance(job))
    return nearest if nearest.distance(job) <= MOST_DISTANCE else None
