"""Fetches and tokenises the shards that a node's leases need, ahead of its trainer."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

from atoll.node.data.cache import DEFAULT_LIMIT, FOLDER, RESERVE, UNPACKED, ShardCache
from atoll.node.data.index import Index
from atoll.node.data.mixing.advice import mixing_remedy
from atoll.node.data.pinned import read_pinned
from atoll.node.data.prefetch import Speed, parts_ahead
from atoll.node.data.schedule import MANY_EPOCHS, Part
from atoll.node.data.shards import schedule_of
from atoll.node.data.worker import Reply
from atoll.node.hub.access import check_space
from atoll.protocol.base.errors import AtollError, DataError, NetworkError, ResourceError, StateError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.allotments import allotted_to
from atoll.protocol.wire.cursor import Cursor

from ..session import Session
from .audit_feed import AuditFeed
from .data_sharing import RETRY_DELAY, SharedData
from .data_worker import DataWorker
from .download_progress import REPORT_EVERY

LOOKAHEAD = 10.0
"""Seconds by which data should be ready before the trainer needs it."""
MARGIN = 3
"""Work on the data starts so early that it may take this many times as long as expected."""
ASSUMED_BYTES_PER_SECOND = 1e6
"""The speed of fetching shards until it has been measured."""
RUNWAY = 0.5
"""The share of a shard that is fetched ahead until the trainer's speed has been measured."""
OUTAGE = 3600.0
"""Seconds of training for which a node stores data that comes from peers, in case they go down."""
SMALL_SHARD_PARTS = 4
"""A shard with more parts counts as a large file. A feed always leaves time and room for this many parts."""
PLAN_EVERY = 0.5
"""Seconds between two looks for a shard to fetch."""
MAX_RETRY_DELAY = 120.0
"""The most seconds before a failed download is tried again. The delay doubles with each failure."""
PATIENCE = 60.0
"""Seconds for which a shard that the trainer needs may fail to arrive, before that counts as a fault."""

Spans = list[tuple[int, int]]


@contextlib.asynccontextmanager
async def open_feed(session: Session, limit: int | None) -> AsyncIterator[DataFeed | None]:
    """Make the run's data available in the state folder, and yield its feed, or None for data that is held in memory.

    Args:
        session: The node's session.
        limit: The size of the cache in bytes, or None for the default.

    Raises:
        DataError: The data is not available, or differs from the pinned data.
    """
    cache = ShardCache(session.folder / FOLDER, DEFAULT_LIMIT if limit is None else limit)
    data, shared, feed = session.data, SharedData(session, cache), None
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(shared.close)
        if data.is_sharded:
            worker = DataWorker(session, cache)
            stack.push_async_callback(worker.close)
            # The index of a Hub data set can be made again, but counting its examples means downloading all of them.
            if data.source in ("files", "hub"):
                await shared.index()
            await worker.ask(None)
            feed = await run_in_thread(partial(DataFeed, session, cache, worker, shared))
            await feed.check()
        else:
            if await run_in_thread(partial(read_pinned, data, cache.index)) is None:
                await run_in_thread(cache.clear)  # It may hold the data of an earlier phase.
            if data.source == "text":
                await shared.text()
        if session.state is not None:
            stack.enter_context(session.state.keeping(cache.index, cache.recipe, cache.paths, cache.cursor))
        stack.callback(asyncio.create_task(shared.pass_on()).cancel)
        yield feed


class DataFeed:
    """Keeps the token files for the next sample units in the cache. :meth:`run` does the work.

    Shards are *fetched*, which is to download and unpack them, and then their parts are tokenised. Each has its own
    process, because a large file takes minutes to fetch, in which the trainer needs more parts of the previous one.

    Attributes:
        position: Returns the chain's cursor, from which the next leases are predicted, or None if it is unknown.
        on_fault: Is called with :attr:`fault` whenever that is set. Without it, a :class:`DataError` ends the feed.
        fault: Why a shard that is needed cannot be prepared, or None. The feed keeps trying.
    """

    def __init__(self, session: Session, cache: ShardCache, worker: DataWorker, downloads: SharedData) -> None:
        self._session, self._cache, self._worker, self._shared = session, cache, worker, downloads
        self._fetcher = DataWorker(session, cache, is_fetching=True)
        self._index = Index.decode(cache.index.read_bytes())
        self._members = self._index.members()
        self._sizes = self._index.sizes()
        self._schedule = schedule_of(session.data, self._index, session.model)
        self._group_size = max(SMALL_SHARD_PARTS, *(source.group_size for source in self._schedule.sources))
        self._interleavings = [source.interleaving for source in self._schedule.sources]
        mixed = [interleaving.bytes_at_once(self._group_size) for interleaving in self._interleavings]
        self._bytes_at_once = max([*self._sizes, *mixed])
        """What must be fetched of a source before training goes on at another place in it."""
        self._is_on_hub = [session.data.source == "hub" or bool(shard[0].file.origin) for shard in self._members]
        self._is_from_peers = session.data.path is None and session.data.source == "files"
        """Whether the shards that are not on the Hub come from peers."""
        self._is_remote = [is_on_hub or self._is_from_peers for is_on_hub in self._is_on_hub]
        self._spans: Spans = []
        """The leased units that the trainer has not used."""
        self._wanted: dict[Part, bool] = {}
        """The parts to tokenise, and whether each is leased already."""
        self._ahead: list[Part] = []
        """The parts whose shards are to be fetched."""
        self._open: set[int] = set()
        """The shards that take turns at the trainer's place in the data."""
        self._audit: AuditFeed | None = None
        self._validation_tokens: set[Path] = set()
        self._busy: set[Part] = set()
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._changed = asyncio.Event()
        self._training, self._leasing = Speed(), Speed()
        """The units per second that this trainer uses, and that the whole chain leases."""
        self._fetching, self._tokenising = Speed(ASSUMED_BYTES_PER_SECOND), Speed(1.0)
        """The bytes and the parts per second that are prepared."""
        self._held = self._used = 0
        self._has_data_since: float | None = None
        self._has_warned_of_estimate = False
        self._has_warned_of_repeats = False
        self._has_trained = session.store.seen.height > 0
        self._cursor: int | None = None
        with contextlib.suppress(OSError, ValueError):
            self._cursor = int(cache.cursor.read_text())
        self.on_ready: Callable[[], None] = lambda: None
        self.position: Callable[[], int | Cursor | None] = lambda: None
        self.on_fault: Callable[[AtollError | None], None] | None = None
        self.fault: AtollError | None = None

    async def check(self) -> None:
        """Fail at once if the manifest miscounts the data, or at first if the disk is too small or nobody shares it."""
        data, units = self._session.data, self._schedule.units
        if data.epoch_units and data.epoch_units != units and data.source != "private" and not data.weights:
            raise DataError(
                f"an epoch of the data has {units:,} sequences, but data.epoch_units is {data.epoch_units:,}, so nodes "
                'would repeat samples; ask the organiser to write files = "auto" in [data], and to sign again'
            )
        if data.source == "private" and any(interleaving.is_coarse for interleaving in self._interleavings):
            self._warn(f"your files are too large to mix, so this node reads few at a time. {mixing_remedy(data)}")
        if any(self._cache.shards.iterdir()):
            return
        largest = max(map(self._space_for, range(len(self._members))))
        mixed = UNPACKED * sum(self._sizes[shard] for shard in self._schedule.open_shards(0))
        windows = UNPACKED * sum(interleaving.window for interleaving in self._interleavings)
        # One huge file exceeds the default cache without any mixing, so beyond that only the windows count.
        if self._cache.limit < min(mixed, max(windows, DEFAULT_LIMIT)):
            self._warn(f"the files that this run mixes take up to {human_bytes(mixed)}, which exceeds --data-cache")
        check_space(self._cache.folder, max(largest, mixed) + RESERVE, "the training data", "--state")
        # A node that joins while the bootstrap peer is down may find only some pieces, and then waits for its own.
        shared = [shard for shard, is_on_hub in zip(self._members, self._is_on_hub, strict=True) if not is_on_hub]
        if self._is_from_peers and not await self._shared.has_any([shard[0].piece.digest for shard in shared]):
            smallest = min((member for shard in shared for member in shard), key=lambda member: member.piece.size)
            await self._shared.require(smallest.file.name, smallest.piece.digest, smallest.piece.size)

    def assign(self, spans: Spans) -> Spans:
        """Return the units to train on for a lease. Private data is used in order, since no other node shares it."""
        start, count = self._cursor or 0, sum(count for _, count in spans)
        self._held += count
        if self._session.data.source != "private":
            return spans
        if self._cursor is None and self._has_trained:
            self._warn(f"{self._cache.cursor} is missing, so training starts at the beginning of your data again")
        self._cursor = start + count
        if self._cursor > MANY_EPOCHS * self._schedule.units and not self._has_warned_of_repeats:
            self._has_warned_of_repeats = True
            self._warn(
                f"this node has passed over your data more than {MANY_EPOCHS} times, and beyond that a model mostly "
                "memorises it; give more data with --data, or stop the node"
            )
        with contextlib.suppress(OSError):  # At worst, a restart repeats some of the data.
            self._cache.cursor.write_text(str(self._cursor))
        return [(start, count)]

    def ready(self, spans: Spans, at_least: int) -> int:
        """Prepare the first units of ``spans``, at least so many, and return how many of them can be read now."""
        now, held = time.monotonic(), sum(count for _, count in spans)
        used, self._held, self._spans = max(self._held - held, 0), held, spans
        self._used += used
        if self._has_data_since is not None:  # Waiting for data must not make the trainer seem slow.
            self._training.add(used, now - self._has_data_since)
        lead = LOOKAHEAD + MARGIN * self._group_size / self._tokenising.per_second
        enough = min(max(at_least, self._training.per_second * lead), max(at_least, self._schedule.units))
        wanted: dict[Part, bool] = {}
        units = ready = 0
        for count, parts in self._schedule.needs([*spans, *self._own_next()]):
            new = [part for part in parts if part not in wanted]
            if units >= enough and (new or units >= held):
                break
            wanted |= dict.fromkeys(new, units < held)
            if ready == units and all(self._cache.tokens(part).exists() for part in new):
                ready += count
            units += count
        self._wanted, self._has_data_since = wanted, now if min(ready, held) >= at_least else None
        if ready < units:
            self._changed.set()
        return min(ready, held)

    def _own_next(self) -> Spans:
        """Return the units that will probably follow this node's leases, if they are its alone."""
        if self._session.data.source == "private":
            return [(self._cursor or 0, self._schedule.units)]
        cursor = self.position()
        return allotted_to(self._session.signer.peer_id, cursor) if isinstance(cursor, Cursor) else []

    async def run(self) -> None:
        """Prepare parts as :meth:`ready` asks for them. It only ends with an error."""
        tasks = [asyncio.create_task(self._tokenise()), asyncio.create_task(self._prefetch())]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._fetcher.close()

    async def prepare_validation(self) -> None:
        """Prepare the parts that hold the validation set."""
        self._validation_tokens = set(map(self._cache.tokens, self._schedule.validation))
        for part in self._schedule.validation:  # One at a time, so that the cache need not hold all of their shards.
            self._wanted = {part: True}
            await self._prepare_wanted()
        await self._worker.close()

    @contextlib.contextmanager
    def auditing(self) -> Iterator[AuditFeed]:
        """Yield the feed of an audit. Its parts come after the node's own, and their failures are no :attr:`fault`."""
        self._audit = AuditFeed(self._cache, self._changed.set)
        try:
            yield self._audit
        finally:
            self._audit = None

    async def _tokenise(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._prepare_wanted()
            if self._audit is not None:
                await self._prepare_for(self._audit)

    async def _prepare_for(self, audit: AuditFeed) -> None:
        """Try once to tokenise the next part of an audit."""
        part = audit.next_part()
        if part is None:
            return
        try:
            await self._prepare(part, self._worker)
        except (AtollError, OSError) as error:
            audit.error = error
        else:
            self._changed.set()

    async def _prepare_wanted(self) -> None:
        """Tokenise the wanted parts. A download for one that is not leased yet is left to :meth:`_prefetch`."""
        while (part := self._next_wanted()) is not None:
            await self._prepare_patiently(part)
            self.on_ready()

    def _next_wanted(self) -> Part | None:
        missing = (part for part in self._wanted if not self._cache.tokens(part).exists())
        return next((part for part in missing if self._wanted[part] or self._is_fetched(part)), None)

    async def _prepare_patiently(self, part: Part) -> None:
        """Try until a part is tokenised or no longer wanted. Only its success ends a fault, since leases can lapse."""
        began = time.monotonic()
        delays = RetryDelay(RETRY_DELAY, MAX_RETRY_DELAY)
        while self.fault is not None or part in self._wanted:
            try:
                await self._prepare(part, self._worker)
            except (DataError, NetworkError, ResourceError, StateError) as error:
                if isinstance(error, DataError) and self.on_fault is None:
                    raise
                delay = delays.next()
                self._warn(f"the next shard of the data is not available: {error}. Trying again in {delay:.0f} s")
                if isinstance(error, DataError) or time.monotonic() - began >= PATIENCE:
                    self._set_fault(error)
            else:
                if self.fault is not None:
                    self._set_fault(None)
                return
            await asyncio.sleep(delay)

    def _set_fault(self, error: AtollError | None) -> None:
        if self.on_fault is not None:
            self.fault = error
            self.on_fault(error)

    async def _prefetch(self) -> None:
        """Fetch each shard early enough for the speeds of the trainer and of the downloads."""
        delays = RetryDelay(RETRY_DELAY, MAX_RETRY_DELAY)
        seen = time.monotonic(), self.position()
        while True:
            now, cursor = time.monotonic(), self.position()
            if isinstance(cursor, int) and isinstance(seen[1], int):
                self._leasing.add(max(cursor - seen[1], 0), now - seen[0])
            if self._spans:
                self._open = self._schedule.open_shards(self._spans[0][0])
            seen, self._ahead = (now, cursor), self._plan(cursor)
            # Only at the start do two downloads share the link. Later, the more urgent one has it alone.
            free = (part for part in self._ahead if self._used or not self._locks[part.shard].locked())
            if (part := next((part for part in free if not self._is_fetched(part)), None)) is None:
                await asyncio.sleep(PLAN_EVERY)
                continue
            try:
                await self._prepare(part, self._fetcher)
            except AtollError as error:  # If it lasts, it is met again when the trainer needs the shard.
                delay = delays.next()
                if delay == RETRY_DELAY:
                    self._warn(f"a later shard of the data could not be fetched ahead of time: {error}")
                await asyncio.sleep(delay)
            else:
                delays.reset()
                self._changed.set()

    def _plan(self, cursor: int | Cursor | None) -> list[Part]:
        """Return the parts whose shards should be fetched by now, as far as the cache has room for them."""
        speed = self._training.per_second
        sources = len(self._schedule.sources)
        seconds_to_prepare = self._bytes_at_once / self._fetching.per_second
        seconds_to_prepare += self._group_size / self._tokenising.per_second
        seconds = LOOKAHEAD + MARGIN * sources * seconds_to_prepare
        # The reserve grows with what the node has used, so that a short visit downloads little in vain.
        reserve = min(speed * OUTAGE, self._used / 2) if self._is_from_peers else 0
        if self._spans and not speed:  # A first lease may begin just before the end of a large file.
            reserve = RUNWAY * max(shard.tokens for shard in self._index.shards) / self._schedule.context
        parts = list(parts_ahead(self._schedule, [*self._spans, *self._own_next()], max(speed * seconds, reserve)))
        if speed and isinstance(cursor, int) and self._session.data.source != "private":
            # With adjacent leases, every node needs each large file, as soon as the chain reaches it.
            later = parts_ahead(self._schedule, [(cursor, self._schedule.units)], self._leasing.per_second * seconds)
            parts += [part for part in later if self._index.shards[part.shard].parts > SMALL_SHARD_PARTS]
        spaces: dict[int, int] = {}
        room = self._cache.limit
        for at, part in enumerate(parts):
            if part.shard not in spaces:
                spaces[part.shard] = self._space_for(part.shard)
                room -= spaces[part.shard]
                if room < 0 and not self._may_exceed_cache(spaces.keys() - self._open):
                    return parts[:at]
        return parts

    def _may_exceed_cache(self, shards: set[int]) -> bool:
        """Return whether even a full cache takes these besides the open shards: those in use, and the next ones."""
        sources = len(self._schedule.sources)
        if not self._open:
            return len(shards) <= 2 * sources
        # Shards with one part are never open. A whole group of them is in use, and the next group follows at once.
        large = sum(self._index.shards[shard].parts > 1 for shard in shards)
        small = len(shards) - large
        return large <= sources and small <= 2 * self._group_size * sources

    def _is_fetched(self, part: Part) -> bool:
        """Return whether a part needs no download and no unpacking."""
        cache = self._cache
        if cache.tokens(part).exists():
            return True
        if self._index.shards[part.shard].parts > 1:
            return cache.unpacked(part.shard).exists()
        return not self._is_remote[part.shard] or all(path.exists() for path in self._downloads(part))

    def _downloads(self, part: Part) -> list[Path]:
        return [self._cache.download(member.piece.digest) for member in self._members[part.shard]]

    async def _prepare(self, part: Part, worker: DataWorker) -> None:
        """Fetch the shard of a part if necessary. With the tokenising worker, also write the part's token file."""
        cache, shard, is_background = self._cache, self._index.shards[part.shard], worker is self._fetcher
        async with self._locks[part.shard]:
            if (is_fetched := self._is_fetched(part)) and is_background:
                return
            self._busy.add(part)
            try:
                needed = {*self._wanted, *self._ahead, *self._busy, *(self._audit.wanted if self._audit else ())}
                keep = {cache.tokens(one) for one in needed} | {cache.unpacked(one.shard) for one in needed}
                keep |= set(map(cache.unpacked, self._open)) | self._validation_tokens
                keep |= {path for one in {one.shard: one for one in needed}.values() for path in self._downloads(one)}
                size = 4 * shard.tokens // shard.parts if is_fetched else self._space_for(part.shard)
                await run_in_thread(partial(cache.make_room, size, keep))
                began = time.monotonic()
                is_shared = self._is_from_peers and not self._is_on_hub[part.shard]
                if is_shared and not is_fetched:
                    for file, _, _, piece in self._members[part.shard]:
                        await self._shared.get(file.name, piece.digest, piece.size, is_background=is_background)
                is_done = is_background and self._is_fetched(part)
                reply = Reply() if is_done else await self._ask(worker, part, is_background)
            finally:
                self._busy.discard(part)
        if is_fetched:
            self._tokenising.add(1, time.monotonic() - began)
        else:
            self._fetching.add(self._sizes[part.shard], time.monotonic() - began)
        name = printable(self._members[part.shard][0].file.name)
        if reply.broken:
            self._warn(f"skipped {reply.broken} broken rows in the shard that starts in {name}")
        if not is_background and not self._has_warned_of_estimate and (misfit := self._misfit(part, reply.sequences)):
            self._has_warned_of_estimate = True
            remedy = "tokens_per_byte in [data]" if self._is_on_hub[part.shard] else 'files = "auto" in [data]'
            self._warn(f"{name} {misfit}; the organiser can correct it with {remedy} (docs/reference/data-sources.md)")

    async def _ask(self, worker: DataWorker, part: Part, is_background: bool) -> Reply:
        """Return a worker's reply, and report its downloads from the Hub meanwhile."""
        request, reported = asyncio.ensure_future(worker.ask(part)), set()
        report = partial(self._shared.progress.report, is_background=is_background)
        try:
            while not (await asyncio.wait([request], timeout=REPORT_EVERY))[0]:
                for file, _, _, piece in self._members[part.shard]:
                    with contextlib.suppress(OSError):
                        report(file.name, self._cache.download(f"{piece.digest}.part").stat().st_size, piece.size)
                        reported.add((file.name, piece.size))
        finally:
            request.cancel()
        reply = request.result()
        for name, size in reported:
            report(name, size, size)
        return reply

    def _misfit(self, part: Part, sequences: int | None) -> str | None:
        """Return how a prepared part differs from what the index expects, if that matters."""
        shard, slots = self._index.shards[part.shard], self._schedule.slots_of(part)
        if sequences is not None and sequences > slots:
            return (
                f"fills {sequences:,} sequences where the manifest expects {slots:,}, so a pass over its examples "
                "takes more than one epoch"
            )
        is_counted = shard.is_validation or (shard.sequences and sequences in (slots, None))
        with contextlib.suppress(OSError):
            if not is_counted and 2 * (self._cache.tokens(part).stat().st_size // 4) < shard.tokens // shard.parts:
                return "has less than half of the tokens that the manifest expects, so most of each sequence is padding"
        return None

    def _space_for(self, number: int) -> int:
        """Return about how many bytes a shard takes while it is downloaded, unpacked and tokenised."""
        shard = self._index.shards[number]
        space = 4 * shard.tokens // shard.parts  # The token file of one part.
        if self._is_remote[number]:
            space += self._sizes[number]
        if shard.parts > 1:  # It is unpacked.
            space += UNPACKED * self._sizes[number]
        return space

    def _warn(self, message: str) -> None:
        self._session.event("warning", message=message)
