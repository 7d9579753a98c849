"""A torch implementation of :mod:`atoll.protocol.codecs.sparse` that produces the same bytes (docs/spec/codecs.md).

The result is the same on every device. The kept values are chosen by unique 64-bit keys, so the selection algorithm
does not matter. The sums behind the two magnitudes are accumulated one term at a time, for all stretches in parallel,
because a device's own reduction may add in any order. Everything else is integer arithmetic or single float32 and
float64 operations.
"""

import torch
from torch import Tensor

from atoll.protocol.codecs.sparse import KEPT, STRETCH, Sparse

from .floats_torch import magnitude_bits


def encode_chunks(codec: Sparse, chunks: Tensor) -> tuple[Tensor, Tensor]:
    return encode(chunks, codec.density), magnitude_bits(chunks).amax()


def decode_chunks(codec: Sparse, payload: Tensor, n: int) -> Tensor:
    return decode(payload, n, codec.density)


def encode(rows: Tensor, density: int = KEPT) -> Tensor:
    """Encode contiguous float32 [count, n] chunks as uint8 [count, size]. Non-finite values give undefined bytes, not
    an error."""
    return torch.cat([_records(part, density).view(len(rows), -1) for part in _stretches(rows)], dim=1)


def decode(payload: Tensor, n: int, density: int = KEPT) -> Tensor:
    """Decode the output of :func:`encode` to float32 [count, n], without validating it."""
    count, whole, rest = len(payload), *divmod(n, STRETCH)
    at, parts = payload_size(whole * STRETCH, density), []
    if whole:
        parts.append(_values(payload[:, :at].reshape(count * whole, -1), STRETCH, density).view(count, -1))
    if rest:
        parts.append(_values(payload[:, at:], rest, density))
    return torch.cat(parts, dim=1)


def payload_size(n: int, density: int = KEPT) -> int:
    """Return the size in bytes of a payload of ``n`` values."""
    return Sparse(density).encoded_size(n)


def _kept(m: int, density: int) -> int:
    return -(-m * density // STRETCH)


def _stretches(rows: Tensor) -> list[Tensor]:
    """Split chunks into their whole stretches, float32 [number, 4096], and the remainder of each chunk."""
    whole = rows.shape[1] // STRETCH * STRETCH
    parts = [rows[:, :whole].reshape(-1, STRETCH), rows[:, whole:]]
    return [part for part in parts if part.numel()]


def _records(values: Tensor, density: int) -> Tensor:
    """Encode stretches [number, m] as records, uint8 [number, size]."""
    number, m = values.shape
    device, k = values.device, _kept(m, density)
    bits = values.contiguous().view(torch.int32)
    # Rank by magnitude, and break ties in favour of the lower index.
    keys = (bits & 0x7FFFFFFF).to(torch.int64) << 12
    keys |= torch.arange(STRETCH - 1, STRETCH - 1 - m, -1, device=device)
    top = keys.topk(k, dim=1, sorted=True).values
    places = (STRETCH - 1 - (top & (STRETCH - 1))).sort(dim=1).values
    falling = (top >> 12).to(torch.int32).view(torch.float32).to(torch.float64)

    sums = torch.empty_like(falling)
    total = torch.zeros(number, dtype=torch.float64, device=device)
    for c in range(k):
        total = total + falling[:, c]
        sums[:, c] = total
    counts = torch.arange(1, k + 1, dtype=torch.float64, device=device)
    scores = sums * sums / counts
    rest = total[:, None] - sums
    # The last split puts every value into the large group. It is skipped, because its term would be 0 / 0.
    scores[:, : k - 1] += (rest * rest)[:, : k - 1] / (k - counts)[: k - 1]
    split = torch.arange(k, device=device).expand(number, k)
    split = torch.where(scores == scores.amax(dim=1, keepdim=True), split, k).amin(dim=1)
    split = split.clamp(max=k - 1)[:, None]  # No split matches if a value is not finite.
    above, large_ones = sums.gather(1, split)[:, 0], counts[split[:, 0]]

    raw = (above / large_ones).to(torch.float32).view(torch.int32)
    upper = (raw + 0x3FFFF + ((raw >> 19) & 1)) >> 19
    large = (upper << 19).view(torch.float32)
    ratio = ((total - above) / (k - large_ones) * 16.0 / large.to(torch.float64)).round()
    useful = (upper > 0) & (large_ones < k)
    sixteenths = torch.where(useful, ratio.clamp(max=15.0), torch.zeros_like(ratio)).to(torch.int32)
    small = large * (sixteenths.to(torch.float32) * 0.0625)
    boundary = (large + small) * 0.5

    word = ((upper << 4) | sixteenths)[:, None]
    chosen = bits.gather(1, places)
    codes = ((chosen & 0x7FFFFFFF).view(torch.float32) > boundary[:, None]).to(torch.int32) | (chosen < 0).int() << 1
    even, odd = _padded(places.to(torch.int32), 2).view(number, -1, 2).unbind(2)
    indices = torch.stack([even & 0xFF, even >> 8 | (odd & 0xF) << 4, odd >> 4], dim=2).view(number, -1)
    quads = _padded(codes, 4).view(number, -1, 4) << _shifts(device)
    parts = [word & 0xFF, word >> 8, indices[:, : (3 * k + 1) // 2], quads.sum(dim=2, dtype=torch.int32)]
    return torch.cat(parts, dim=1).to(torch.uint8)


def _values(records: Tensor, m: int, density: int) -> Tensor:
    """Decode records to stretches [number, m]."""
    number, k, device = len(records), _kept(m, density), records.device
    octets = records.to(torch.int32)
    word, code_at = octets[:, 0] | octets[:, 1] << 8, 2 + (3 * k + 1) // 2
    large = (word >> 4 << 19).view(torch.float32)
    small = large * ((word & 15).to(torch.float32) * 0.0625)
    first, middle, last = _padded(octets[:, 2:code_at], 3).view(number, -1, 3).unbind(2)
    places = torch.stack([first | (middle & 0xF) << 8, middle >> 4 | last << 4], dim=2).view(number, -1)[:, :k]
    codes = octets[:, code_at:, None] >> _shifts(device) & 3
    codes = codes.view(number, -1)[:, :k]
    kept = torch.where((codes & 1).bool(), large[:, None], small[:, None])
    kept = torch.where((codes & 2).bool(), -kept, kept)
    return torch.zeros(number, m, device=device).scatter_(1, places.to(torch.int64), kept)


def _shifts(device: torch.device) -> Tensor:
    """Return the bit offsets of the four codes in a byte. They are made on the device, because a copy would block the
    host."""
    return torch.arange(0, 8, 2, dtype=torch.int32, device=device)


def _padded(values: Tensor, times: int) -> Tensor:
    """Pad ``values`` with zeros to a multiple of ``times`` columns."""
    missing = -values.shape[1] % times
    return torch.nn.functional.pad(values, (0, missing)) if missing else values
