"""Learns a tokenizer of Llama's kind from text: BPE (arXiv:1508.07909) that falls back to bytes.

llama.cpp converts this kind with any vocabulary, and refuses a byte-level BPE that it does not know.

The vocabulary is plain text in every export, so it must hold the data's language and none of its secrets. A word
therefore counts once for each different neighbour, not for each occurrence, and a token needs :data:`MIN_NEIGHBOURS`.
A password or a signature that is repeated a million times has one neighbour, and counts once. Digits never merge, and
letters never merge with punctuation, so no token holds a number or an address.
"""

import itertools
import json
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
lazy from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

MIN_NEIGHBOURS = 10
"""A token stands in words that together have at least so many different neighbours, before and after them."""
MAX_TOKEN_LETTERS = 16
MEASURED_TEXTS = 100
UNKNOWN, END_OF_TEXT = "<unk>", "<|endoftext|>"
"""No text needs the first, but llama.cpp's format does."""
_SPACE = "▁"
_FIXED = (UNKNOWN, END_OF_TEXT, *(f"<0x{byte:02X}>" for byte in range(256)))
_ALWAYS_KNOWN = frozenset((_SPACE, *map(chr, range(ord("!"), ord("~") + 1))))


def learn_tokenizer(texts: Sequence[str], size: int, folder: Path) -> None:
    """Write a tokenizer of at most ``size`` tokens into ``folder``. The same texts give the same files."""
    pieces = _learn_pieces(_word_counts(texts), size - len(_FIXED))
    vocabulary = {token: number for number, token in enumerate((*_FIXED, *pieces))}
    backend = Tokenizer(models.BPE(vocabulary, _merges(pieces), unk_token=UNKNOWN, byte_fallback=True))
    backend.add_special_tokens([UNKNOWN, END_OF_TEXT])
    backend.normalizer = normalizers.Replace(" ", _SPACE)
    # No token has a space after another character, so this only saves time. llama.cpp does not split at all.
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(f"{_SPACE}*[^{_SPACE}]+"), "isolated")
    backend.decoder = decoders.Sequence([decoders.Replace(_SPACE, " "), decoders.ByteFallback(), decoders.Fuse()])
    backend.save(str(folder / "tokenizer.json"))
    settings: dict[str, Any] = {"tokenizer_class": "PreTrainedTokenizerFast", "clean_up_tokenization_spaces": False}
    settings |= {"eos_token": END_OF_TEXT, "unk_token": UNKNOWN, "add_bos_token": False, "add_prefix_space": False}
    # The tokens of Hub data are estimated from its size, and a wrong estimate would fill sequences with padding.
    settings["bytes_per_token"] = round(bytes_per_token(folder, texts[:: len(texts) // MEASURED_TEXTS + 1]), 2)
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n", "utf-8")


def bytes_per_token(folder: Path, texts: Sequence[str]) -> float:
    """Return the mean bytes of ``texts`` in a token of the ``tokenizer.json`` in ``folder``, or 0 without text."""
    backend = Tokenizer.from_file(str(folder / "tokenizer.json"))  # transformers would take seconds to import.
    encodings = backend.encode_batch_fast(list(texts), add_special_tokens=False)
    return sum(len(text.encode()) for text in texts) / max(sum(map(len, encodings)), 1)


def _word_pattern(texts: Sequence[str]) -> re.Pattern[str]:
    """Return what cuts these texts into words, each with the space before it.

    ``\\w`` would cut Hindi and Thai at every vowel sign, so the classes are listed.
    """
    kinds: dict[str, str] = defaultdict(str)
    for character in sorted(set().union(*texts, _ALWAYS_KNOWN) - {_SPACE}):
        kinds[unicodedata.category(character)[0]] += character
    letters = re.escape(kinds["L"] + kinds["M"])
    signs = re.escape(kinds["P"] + kinds["S"])
    return re.compile(f"{_SPACE}?[{letters}]+|{_SPACE}?[{signs}]+|{_SPACE}+(?={_SPACE})|.", re.DOTALL)


def _word_counts(texts: Sequence[str]) -> dict[str, int]:
    """Return for each word how many different words precede it, or how many follow it if those are fewer."""
    pattern = _word_pattern(texts)
    numbers: dict[str, int] = defaultdict(itertools.count().__next__)
    # A line break parts the texts, so that the end of one is no neighbour of the first word of the next.
    words = (pattern.findall(f"{text}\n".replace(" ", _SPACE)) for text in texts)
    sequence = np.fromiter(map(numbers.__getitem__, itertools.chain.from_iterable(words)), np.int64)
    pairs = np.unique(sequence[:-1] * len(numbers) + sequence[1:])
    as_first, as_second = (np.bincount(side, minlength=len(numbers)) for side in np.divmod(pairs, len(numbers)))
    return dict(zip(numbers, np.minimum(as_first, as_second).tolist(), strict=True))


def _learn_pieces(counts: dict[str, int], size: int) -> list[str]:
    """Return at most ``size`` tokens: the characters, and then their merges from the most frequent one on."""
    alphabet = _alphabet(counts, size // 2)
    known = re.compile(f"[{re.escape(''.join(alphabet))}]+")
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        min_frequency=MIN_NEIGHBOURS,
        max_token_length=MAX_TOKEN_LETTERS,
        initial_alphabet=alphabet,
        show_progress=False,
    )
    # The trainer counts words itself. It would choose among equally rare characters by chance, so it sees none.
    repeated = (f"{' '.join(known.findall(word))} " * count for word, count in counts.items())
    backend.train_from_iterator(repeated, trainer)
    learned = backend.get_vocab()
    return sorted(learned, key=learned.__getitem__)


def _alphabet(counts: dict[str, int], size: int) -> list[str]:
    """Return the characters that become tokens: those of ASCII, and up to ``size`` frequent and visible ones."""
    found = Counter[str]()
    for word, count in counts.items():
        for character in set(word):
            found[character] += count
    frequent = [character for character, count in found.most_common(size) if count >= MIN_NEIGHBOURS]
    return sorted(_ALWAYS_KNOWN.union(character for character in frequent if character.isprintable()))


def _merges(pieces: list[str]) -> list[tuple[str, str]]:
    """Return every pair that gives a token, in the order of the tokens, which is how llama.cpp merges."""
    known = set(pieces)
    pairs = ((piece[:cut], piece[cut:]) for piece in pieces for cut in range(1, len(piece)))
    return [pair for pair in pairs if known.issuperset(pair)]
