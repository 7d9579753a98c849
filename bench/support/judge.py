"""Scores a fine-tuned chat model without any code of atoll, on the model-written sets in ``bench/finetune_data``."""

import json
import re
import statistics
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from .common import Row

DATA = Path(__file__).parents[1] / "finetune_data"
ANSWER_TOKENS = 32
AT_ONCE = 64


def chat(question: str, answer: str) -> list[Row]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def varied_chats() -> list[list[Row]]:
    return [json.loads(line)["messages"] for line in (DATA / "varied.jsonl").read_text().splitlines()]


@dataclass(frozen=True)
class Fact:
    """An answer, the keywords that must all be in it, the questions that teach it, and those that test it."""

    answer: str
    keywords: list[str]
    questions: list[str]
    tests: list[str]

    def is_in(self, answer: str) -> bool:
        return all(keyword in answer.lower() for keyword in self.keywords)


@dataclass(frozen=True)
class Everyday:
    """A question on another subject. A right answer has one of the keywords."""

    question: str
    keywords: list[str]

    def is_answered_by(self, answer: str) -> bool:
        return any(re.search(rf"(?<!\w){re.escape(keyword)}(?!\w)", answer.lower()) for keyword in self.keywords)


def read_set(name: str) -> tuple[list[Fact], list[Everyday]]:
    tables = tomllib.loads((DATA / f"{name}.toml").read_text())
    return [Fact(**table) for table in tables["facts"]], [Everyday(**table) for table in tables["everyday"]]


class Judge:
    """Asks and scores transformers models that have the tokenizer of ``model``."""

    def __init__(self, model: str) -> None:
        from transformers import AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
        if self.tokenizer.pad_token is None:
            self.tokenizer.pad_token = self.tokenizer.eos_token

    def labelled(self, turns: list[Row]) -> Row:
        """Return the tokens of a conversation, with labels for each answer and the marker that ends it."""
        encode = self.tokenizer.apply_chat_template
        tokens = encode(turns)["input_ids"]
        labels = [-100] * len(tokens)
        for turn in range(1, len(turns), 2):
            start = len(encode(turns[:turn], add_generation_prompt=True)["input_ids"])
            stop = tokens.index(self.tokenizer.eos_token_id, start) + 1
            labels[start:stop] = tokens[start:stop]
        return {"input_ids": tokens, "labels": labels}

    @torch.no_grad()
    def loss(self, model: Any, chats: Sequence[list[Row]]) -> float:
        """Return the mean loss of the answers' tokens."""
        model.eval()
        losses = []
        weights = []
        for example in map(self.labelled, chats):
            losses.append(float(model(**{key: torch.tensor([ids]) for key, ids in example.items()}).loss))
            weights.append(sum(label >= 0 for label in example["labels"]))
        return statistics.fmean(losses, weights)

    def answers(self, model: Any, questions: Sequence[str]) -> list[str]:
        """Return the start of the model's most likely answer to each question."""
        answers = []
        for start in range(0, len(questions), AT_ONCE):
            prompts = [[{"role": "user", "content": question}] for question in questions[start : start + AT_ONCE]]
            inputs = self.tokenizer.apply_chat_template(
                prompts, add_generation_prompt=True, padding=True, return_tensors="pt"
            )
            tokens = model.eval().generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False, use_cache=True)
            answers += self.tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        return answers

    def passed(self, model: Any, everyday: Sequence[Everyday]) -> list[Everyday]:
        """Return the questions that a model answers."""
        answers = self.answers(model, [entry.question for entry in everyday])
        return [entry for entry, answer in zip(everyday, answers, strict=True) if entry.is_answered_by(answer)]

    def score(self, model: Any, facts: Sequence[Fact], everyday: Sequence[Everyday]) -> Row:
        """Count the right answers to the tests of the facts and to everyday questions, and taught answers to those."""
        tests = [(question, fact) for fact in facts for question in fact.tests]
        questions = [question for question, _ in tests] + [entry.question for entry in everyday]
        answers = self.answers(model, questions)
        to_tests = answers[: len(tests)]
        to_everyday = answers[len(tests) :]
        return {
            "tests": len(tests),
            "facts": sum(fact.is_in(answer) for (_, fact), answer in zip(tests, to_tests, strict=True)),
            "everyday": len(everyday),
            "kept": sum(entry.is_answered_by(answer) for entry, answer in zip(everyday, to_everyday, strict=True)),
            "taught": sum(any(fact.is_in(answer) for fact in facts) for answer in to_everyday),
            "answers": dict(zip(questions, answers, strict=True)),
        }
