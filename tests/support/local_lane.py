"""A lane whose stages take turns in one process, for tests and benchmarks of what a lane learns."""

from functools import partial

import msgspec
import numpy as np
import torch

from atoll.node.islands.encoding.activations import ActivationCodec
from atoll.node.models.catalog import spec_of
from atoll.node.training.schedule import progress_of_run
from atoll.node.training.stage_learner import StageLearner
from atoll.protocol.base.errors import Overflow
from atoll.protocol.pipeline.steps import first_frames
from atoll.protocol.rules.stages import StepShape


class LocalLane:
    """Trains ``weights``, the whole model's flat vector, in a run of ``steps`` steps. ``more`` goes to each stage.

    ``devices`` yields the device of each stage just before that is built. The default is the CPU.
    """

    def __init__(self, config, inner, samples, activations, *, steps, micro_batch=1, devices=None, **more):
        spec = spec_of(config)
        specs = [spec.stage(index) for index in range(spec.count)]
        sizes = inner.batch, micro_batch, config.context, spec.width, spec.vocabulary
        shape = self.shape = StepShape(*sizes, sums=spec.sums)
        self.repeats = 0
        self.weights = spec.initial()
        hosts = np.split(self.weights, np.cumsum([one.parameters for one in specs])[:-1])
        progress = partial(progress_of_run, inner_steps=steps, rounds=1)
        self.stages = [
            StageLearner(
                one,
                inner,
                shape,
                ActivationCodec(activations),
                host,
                device=torch.device(device),
                progress=progress,
                samples=samples,
                **more,
            )
            for one, host, device in zip(specs, hosts, devices or ["cpu"] * spec.count, strict=True)
        ]

    def step(self, units, number):
        """Take the step with this number, and return its loss."""
        while True:
            try:
                loss = self.gradient(units, number)
                break
            except Overflow:
                self.repeats += 1
        for stage in self.stages:
            stage.update(self.norm, 0, number)
        return loss

    def gradient(self, units, number=0):
        """Leave the gradient of a step in the stages, and return its loss."""
        *earlier, last = self.stages
        for index, frame in enumerate(first_frames(number, earlier[0].read(units), self.shape)):
            payload, positions = b"", getattr(frame, "positions", b"")
            for stage in earlier:
                payload = stage.forward(index, payload, positions)
            self.frame = msgspec.structs.replace(frame, activations=payload)
            self.payload_bytes = len(payload)
            payload = last.score(index, payload, frame.targets, frame.counted, positions)
            for stage in reversed(earlier):
                payload = stage.backward(index, payload)
        summaries = [stage.summarise() for stage in self.stages]
        self.norm = earlier[0].total_norm(b"".join(norms for norms, _ in summaries))
        return summaries[-1][1]
