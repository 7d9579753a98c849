"""This Python reads the same samples as Python 3.11, with which runs were stored."""

import pytest

from atoll.node.data.formats.literals import read_literal
from atoll.node.data.formats.rows import column_key
from atoll.node.data.formats.shapes import rows_of
from atoll.node.data.tokens.rendering import Renderer

from .chats import user

JELLYFISH, KAWI_ONE, CAPITAL_TJE = "\U0001fabc", "\U00011f51", "\u1c89"


@pytest.mark.parametrize("expression", ["turn.extra", "turn.extra | string", "'' ~ turn.extra", "turn.extra | trim"])
def test_a_template_spells_a_dictionary_alike(expression):
    template = "{% set turn = messages[0] %}{{ turn.content }} {{ EXPRESSION }} {{ turn.extra | tojson }}"
    turn = user(JELLYFISH, extra={JELLYFISH: [f"é{JELLYFISH}"]})
    rendered = Renderer(template.replace("EXPRESSION", expression)).prompt([turn], {})
    assert rendered.text.startswith(
        f"""{JELLYFISH} {{'\\U0001fabc': ['é\\U0001fabc']}} {{"{JELLYFISH}": ["é{JELLYFISH}"]}}"""
    )


def test_a_newer_capital_letter_stays_in_the_name_of_a_column():
    assert column_key(f"É{CAPITAL_TJE}Text") == f"é{CAPITAL_TJE}text"


def test_a_newer_digit_is_no_number():
    table = {KAWI_ONE: {"text": "a"}}
    assert rows_of(table) == [table]
    assert read_literal("[٣, 1.5]") == [3, 1.5]
    with pytest.raises(ValueError, match="not a number"):
        read_literal(f"[{KAWI_ONE}]")
