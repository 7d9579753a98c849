"""Made-up text in Hangul, whose words are as unevenly frequent as a language's."""

import random


def korean(lines, seed=0):
    """Return lines of about 70 bytes. All seeds have the same words."""
    language = random.Random(0)
    syllables = [chr(0xAC00 + 28 * number) for number in range(200)]
    words = ["".join(language.choices(syllables, k=language.randint(2, 4))) for _ in range(300)]
    frequencies = [1 / rank for rank in range(1, len(words) + 1)]
    chance = random.Random(seed)
    return [" ".join(chance.choices(words, frequencies, k=7)) + "." for _ in range(lines)]
