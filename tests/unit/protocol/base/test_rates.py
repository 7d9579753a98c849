"""Rates as users write them."""

import pytest

from atoll.protocol.base.rates import Caps
from atoll.protocol.base.units import format_rate, parse_rate


@pytest.mark.parametrize(
    ("texts", "rate"),
    [
        (["20Mbit", "20mbit", "20MBIT/S", " 20 Mbits/s ", "20Mbps", "20MBPS", "20Mb/s", "20\u00a0Mbit / sec"], 2.5e6),
        (["3MB/s", "3mb/s", "3MB", "3 MByte/s", "3MBps", "3000kB/s", "3000000B/s"], 3e6),
        (["2.5 Gbit/s", "2500.Mbit", ".0025tbit"], 312.5e6),
        (["1MiB/s", "1024kib", "8Mibit"], 2**20),
    ],
)
def test_spellings_of_one_rate(texts, rate):
    assert [parse_rate(text) for text in texts] == pytest.approx([rate] * len(texts))


@pytest.mark.parametrize("text", ["", "20", "20M", "fast", "-1Mbit", "0Mbit", "nanMbit", "2,5Mbit", "9" * 400 + "bit"])
def test_anything_else_is_refused_with_the_units(text):
    with pytest.raises(ValueError, match="kbit, Mbit, Gbit"):
        parse_rate(text)


def test_a_printed_rate_reads_back():
    rates = [12.5, 64_000, 124_999.0, 2.5e6, 312.5e6]
    texts = [format_rate(rate) for rate in rates]
    assert texts == ["100 bit/s", "512 kbit/s", "1 Mbit/s", "20 Mbit/s", "2.5 Gbit/s"]
    assert [parse_rate(text) for text in texts] == pytest.approx(rates, rel=1e-3)


def test_only_an_upload_cap_lets_a_helper_exceed_its_relays_rate():
    assert Caps(download=900, relay=10).helping == Caps(relay=10).helping == 10
    assert Caps(upload=900, relay=10).helping == Caps(download=900).helping == 900
    assert (Caps(upload=900, download=5, relay=5).helping, Caps().helping) == (5, 0)
