"""Compiles a model while it trains eagerly, and adopts the code if it is right and faster.

Another process fills torch's cache (see :mod:`.compiler_process`). The trainer then loads, compares and times the code
in short parts between its steps. It never generates code itself. Compiling before the first step would keep the node
out of rounds for minutes at every start.
"""

import contextlib
import math
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace

import torch

from atoll import __version__
from atoll.node.sizing.compiler import Division, divide_memory
from atoll.node.sizing.device import Settings
from atoll.protocol.base.host_limits import available_memory

from ..blocks import reason_of
from ..device import device_name, release_cache
from ..learner import Learner, Loan
from . import verdicts
from .code_cache import keep_compiled_code
from .compiled_code import CodeLoaded, CompiledCode, check_compiler
from .compiler_process import CompilerProcess, Order
from .compiling import UNCOMPILED_BLOCKS, CompileTrial, disagreement
from .trial_passes import TrialPass, shrunk
from .verdicts import Verdict

SHORT_RUN = 1800.0
"""The seconds of remaining steps below which compiled code would come too late to repay its trial."""
LEAST_SPEEDUP = 1.03
TIMED_PASSES = 3
SPACING = 4.0
"""After a part of the trial, the model trains for this many times as long before the next part."""
COMPILER_RAM = 3 << 30
"""The bytes of RAM to allow for the compiler's process beyond its weights, and for the trainer's further imports."""
AT_THE_START = "--compile does it before training starts"

Parts = Generator[None, None, Verdict]
"""Work that yields wherever a step may be taken. The model is eager at those points."""


class _Abandoned(Exception):
    """The trial ends for a reason that may be gone at the next start, and so is not remembered."""


class BackgroundTrial:
    """Decides whether a whole model on one device trains compiled.

    Args:
        learner: The model, which has loaded its weights.
        on_compile: Called before the compiler starts.
    """

    def __init__(self, learner: Learner, on_compile: Callable[[], None] = lambda: None) -> None:
        self._learner = learner
        self._on_compile = on_compile
        self._parts: Parts | None = None
        self._due = 0.0

    def advance(self, seconds_left: float) -> Verdict | None:
        """Do the next part if it is due. Call this between steps, until it returns the verdict.

        Args:
            seconds_left: The time that the remaining steps of the run would take.
        """
        began = time.monotonic()
        is_postponed = self._parts is None and (seconds_left < SHORT_RUN or self._learner.trying)
        if is_postponed or began < self._due:
            return None
        verdict = self._next_part()
        self._due = began + (1 + SPACING) * (time.monotonic() - began)
        return verdict

    def finish(self) -> Verdict:
        """Do all remaining parts without training in between. This blocks for minutes."""
        while (verdict := self._next_part()) is None:
            time.sleep(0.01)
        return verdict

    def _next_part(self) -> Verdict | None:
        self._parts = self._parts or self._decide()
        try:
            next(self._parts)
        except StopIteration as end:
            verdict: Verdict = end.value
        except _Abandoned as error:
            verdict = Verdict(str(error))
        except Exception as error:  # Memory has run out, for example.
            verdict = Verdict(f"the trial has failed: {reason_of(error)}")
        else:
            return None
        self._learner.end_trial(verdict)
        return verdict

    def _decide(self) -> Parts:
        learner = self._learner
        settings = learner.settings
        way = settings.micro_batch, settings.precision, settings.checkpointing, settings.is_packed
        key = verdicts.key_of(__version__, torch.__version__, device_name(learner.device), learner.config, way)
        known = verdicts.recall(key)
        if known is not None and known.objection:
            return Verdict(f"{known.objection} (found at an earlier start; --compile overrides that)")
        learner.begin_trial()
        trial = CompileTrial(learner)
        code = yield from self._compile(trial.passes)
        verdict = yield from self._compare(trial, code)
        if not verdict.objection:
            verdict = known or (yield from self._time(trial.passes[0], code))
        if verdict != known:
            verdicts.remember(key, verdict)
        if not verdict.objection:
            learner.blocks.use(code)
        return verdict

    def _compile(self, passes: list[TrialPass]) -> Generator[None, None, CompiledCode]:
        """Return code for ``passes``. If the card has little room, it is compiled with smaller ones."""
        learner = self._learner
        depth = learner.blocks.depth_of_all_kinds()
        meanwhile, fit = self._divide_memory(passes, depth)
        passes = shrunk(passes, fit.settings.micro_batch, learner.config.context)
        order = Order(learner.config.to_table(), depth, str(learner.device), torch.get_num_threads(), fit, [*passes])
        yield from self._fill_cache(order, meanwhile)
        return (yield from self._load(CompileTrial(learner, passes)))

    def _divide_memory(self, passes: list[TrialPass], depth: int) -> Division:
        learner = self._learner
        context = learner.config.context
        most = passes[0].sequences
        kinds = {shape.kind for shape in passes}
        # Shorter passes of several sequences need no more memory than one full sequence.
        fewest = 1 if kinds == {shape.kind for shape in shrunk(passes, 1, context)} else 2
        settings = replace(learner.settings, chunked_loss=learner.model.logits_at_once is not None)
        sequences = range(fewest, most + 1)
        division = divide_memory(learner.shape, settings, learner.fit.capacity, depth=depth, sequences=sequences)
        if division is None:
            raise _Abandoned(f"{learner.device} has no room to compile beside training; {AT_THE_START}")
        memory = division.compiler.memory
        if available_memory() < COMPILER_RAM + memory.weights + memory.frozen:
            raise _Abandoned(f"too little RAM is free to compile beside training; {AT_THE_START}")
        return division

    def _fill_cache(self, order: Order, meanwhile: Settings) -> Iterator[None]:
        learner = self._learner
        release_cache(learner.device)
        self._on_compile()
        with contextlib.ExitStack() as lending:
            lending.enter_context(learner.economising(meanwhile))
            process = lending.enter_context(contextlib.closing(CompilerProcess(order)))
            learner.loan = Loan(meanwhile.micro_batch, lending.close)
            while not process.has_ended():
                yield
                if learner.loan is None:
                    raise _Abandoned(f"training needs the memory that the compiler had; {AT_THE_START}")
            objection = process.objection()
        learner.loan = None
        if objection:
            raise _Abandoned(objection)

    def _load(self, trial: CompileTrial) -> Generator[None, None, CompiledCode]:
        keep_compiled_code()
        yield
        code = CompiledCode()
        yield
        with code.only_cached():
            check_compiler(self._learner.device)  # The first kernel also loads Triton.
        for shape in trial.passes:
            is_loaded = False
            while not is_loaded:
                yield
                with contextlib.suppress(CodeLoaded), self._using(code), code.only_cached():
                    trial.warm_up(shape)
                    is_loaded = True
        return code

    def _compare(self, trial: CompileTrial, code: CompiledCode) -> Parts:
        for shape in trial.first_of_kinds:
            yield
            expected = trial.outcome(shape)  # Both passes are in one part, because a step would change the weights.
            if not expected.gradient.isfinite().all():
                raise _Abandoned("the gradient of an eager trial pass is not finite")
            with self._using(code):
                objection = disagreement(trial.outcome(shape), expected)
            if objection:
                return Verdict(objection)
        return Verdict(UNCOMPILED_BLOCKS if code.misses else "")

    def _time(self, shape: TrialPass, code: CompiledCode) -> Parts:
        eager = compiled = math.inf
        for _ in range(TIMED_PASSES):
            yield
            eager = min(eager, self._seconds(shape))
            with self._using(code):
                compiled = min(compiled, self._seconds(shape))
        speedup = round(eager / compiled, 2)
        why = f"a compiled pass is only {speedup} times as fast as an eager one" if speedup < LEAST_SPEEDUP else ""
        return Verdict(why, speedup)

    def _seconds(self, shape: TrialPass) -> float:
        device = self._learner.device
        if device.type == "cuda":  # The last step's update may still be running.
            torch.cuda.synchronize(device)
        with self._learner.blocks.without_compiling():
            began = time.perf_counter()
            self._learner.try_pass(shape)
            return time.perf_counter() - began

    @contextlib.contextmanager
    def _using(self, code: CompiledCode) -> Iterator[None]:
        self._learner.blocks.use(code)
        try:
            yield
        finally:
            self._learner.blocks.discard_compiled()
