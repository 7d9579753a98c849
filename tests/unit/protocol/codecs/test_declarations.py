"""What each codec declares about itself reaches the manifest."""

from typing import get_args

import pytest

from atoll.protocol import codecs
from atoll.protocol.codecs import CODECS, DENSER, CodecName, Int4
from atoll.protocol.rules.versions import NEWEST_PROTOCOL, lowest_version


def test_the_manifest_offers_every_codec():
    assert get_args(CodecName) == tuple(CODECS)


def test_no_codec_claims_a_version_whose_release_lacks_it():
    released = {name: codec.protocol for name, codec in (CODECS | DENSER).items() if codec.protocol <= 8}
    first = dict.fromkeys(["float32", "float16", "int8", "int4", "sparse", "lowrank"], 1)
    assert released == first | {"sparse-128": 4, "sparse-256": 4}


@pytest.mark.parametrize("name", CODECS)
def test_a_manifest_gets_the_version_of_its_codec(name):
    assert lowest_version({"codec": {"name": name}}) == CODECS[name].protocol <= NEWEST_PROTOCOL


def test_a_codec_cannot_inherit_its_version():
    class Int3(Int4):
        name = "int3"

    with pytest.raises(TypeError, match="Int3 must set `protocol`"):
        codecs._by_name(Int3())
