"""Simulates what fewer and later averages cost a fine-tuning run, for ``python -m bench.finetune averages``.

The replicas take turns on one pythia-14m with LoRA. Its head scores only the tokens that occur in the data, which makes
a run several times cheaper, so the losses compare only with each other.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters
from torch.nn.utils.rnn import pad_sequence

from .common import Row

MODEL = "EleutherAI/pythia-14m"
HELD_OUT = 150
EPOCHS = 3
STEP = 8
"""The examples in a step of all replicas."""
IGNORED = -100


@dataclass(frozen=True)
class Trial:
    """One run. With ``is_late``, the replicas train through each round, so its average arrives a round later."""

    rate: float
    rounds: int
    is_late: bool = False
    replicas: int = 4
    momentum: float = 0.6
    warmup: float = 0.2


class Replicas:
    def __init__(self, rows: Sequence[Row], seed: int) -> None:
        from peft import LoraConfig, get_peft_model
        from transformers import AutoModelForCausalLM, AutoTokenizer

        torch.manual_seed(seed)
        tokenizer = AutoTokenizer.from_pretrained(MODEL)
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        get_peft_model(model, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
        pairs = [[tokenizer.encode(turn["content"] + "\n") for turn in row["messages"]] for row in rows]
        used = sorted({token for _, answer in pairs for token in answer})
        label_of = {token: label for label, token in enumerate(used)}
        examples = []
        for question, answer in pairs:
            labels = [IGNORED] * len(question) + [label_of[token] for token in answer]
            examples.append((torch.tensor(question + answer[:-1]), torch.tensor(labels[1:])))
        self._held_out = examples[:HELD_OUT]
        train = examples[HELD_OUT:]
        generator = random.Random(seed)
        self._order = [example for _ in range(EPOCHS) for example in generator.sample(train, len(train))]
        self.steps = len(self._order) // STEP
        self._body = model.base_model
        self._head = model.get_output_embeddings().weight[used]
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self.initial = parameters_to_vector(self._trained).detach()

    def _loss(self, examples: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> torch.Tensor:
        tokens = pad_sequence([tokens for tokens, _ in examples], batch_first=True)
        labels = pad_sequence([labels for _, labels in examples], batch_first=True, padding_value=IGNORED)
        hidden = self._body(tokens, use_cache=False).last_hidden_state
        is_trained = labels != IGNORED
        return torch.nn.functional.cross_entropy(hidden[is_trained] @ self._head.T, labels[is_trained])

    def score(self, weights: torch.Tensor) -> float:
        vector_to_parameters(weights, self._trained)
        with torch.no_grad():
            return round(float(self._loss(self._held_out)), 4)

    def train(self, trial: Trial) -> torch.Tensor:
        """Return the global weights at the end of a run."""
        weights = self.initial.clone()
        previous = weights
        velocity = torch.zeros_like(weights)
        moves = torch.zeros(trial.replicas, len(weights))
        optimizers = [torch.optim.AdamW(self._trained, betas=(0.9, 0.95), weight_decay=0, fused=True) for _ in moves]
        for number in range(trial.rounds):
            steps = range(number * self.steps // trial.rounds, (number + 1) * self.steps // trial.rounds)
            for replica, optimizer in enumerate(optimizers):
                start = previous + moves[replica] if trial.is_late else weights
                vector_to_parameters(start.clone(), self._trained)
                for step in steps:
                    progress = (step + 0.5) / self.steps
                    factor = min(progress / trial.warmup, (1 - progress) / (1 - trial.warmup))
                    optimizer.param_groups[0]["lr"] = trial.rate * factor
                    self._loss(self._order[step * STEP + replica : (step + 1) * STEP : trial.replicas]).backward()
                    clip_grad_norm_(self._trained, 1.0)
                    optimizer.step()
                    optimizer.zero_grad()
                moves[replica] = parameters_to_vector(self._trained).detach() - start
            velocity = trial.momentum * velocity + moves.mean(0)
            previous = weights
            weights = weights + moves.mean(0) + trial.momentum * velocity
        return weights


def measure(rows: Sequence[Row], seed: int) -> Row:
    """Return the held-out loss of each trial on 190 examples, and of two on all of them."""
    one_process = Trial(2e-4, 1, replicas=1, momentum=0, warmup=1e-6)
    small = {
        "one process": one_process,
        "71 averages": Trial(1e-3, 71),
        "18 averages": Trial(1e-3, 18),
        "9 averages": Trial(1e-3, 9),
        "3 late averages": Trial(1e-3, 3, is_late=True),
        "18 averages without momentum": Trial(1e-3, 18, momentum=0),
    }
    large = {"one process": one_process, "20 averages without momentum": Trial(6e-4, 20, momentum=0)}
    result = {}
    for data, trials in ((rows[: HELD_OUT + 190], small), (rows, large)):
        replicas = Replicas(data, seed)
        losses = {"untrained": replicas.score(replicas.initial)}
        losses |= {name: replicas.score(replicas.train(trial)) for name, trial in trials.items()}
        result[f"{len(data) - HELD_OUT} examples"] = losses
    return result
