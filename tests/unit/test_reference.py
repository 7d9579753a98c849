"""The generated reference pages match the code."""

import pytest

from tests.reference import COMMAND, DOCS, PAGES


@pytest.mark.skipif(not DOCS.exists(), reason="the documents are not beside the tests")
@pytest.mark.parametrize("page", PAGES)
def test_the_reference_page_is_current(page):
    assert (DOCS / page).read_text(encoding="utf-8") == PAGES[page](), f"{page} is stale: run `{COMMAND}`"
