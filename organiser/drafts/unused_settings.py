"""Finds manifest settings that are valid but have no effect, and warns about them.

The manifest's own validation refuses most such settings. The ones here cannot be refused, because signed manifests may
contain them. A field that has its default value is never reported.
"""

from collections.abc import Iterable

from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest

from .expert_warnings import expert_warnings
from .scaling import muon_rate, usual_rate


def unused_settings(manifest: Manifest) -> list[str]:
    """Return one message for each setting of ``manifest`` that has no effect, or none on a mixture's experts."""
    inner, default = InnerConfig.from_table(manifest.inner), InnerConfig()
    found = []
    reason = f'has no effect with optimizer = "{inner.optimizer}"'
    if inner.optimizer_spec.rate != "lr":
        harmless = [default.lr, inner.adamw_lr]
        if usual := usual_rate(read_model_table(manifest.model)):
            harmless += [muon_rate(usual), muon_rate(inner.adamw_lr)]
        if inner.lr not in harmless:
            found.append(
                f"inner.lr = {inner.lr:g} {reason}, which trains with adamw_lr = {inner.adamw_lr:g}; set adamw_lr "
                "instead, and remove lr"
            )
    if inner.optimizer_spec.momentum != "momentum" and inner.momentum != default.momentum:
        found.append(f"inner.momentum = {inner.momentum:g} {reason}; set beta1 instead, and remove momentum")
    if inner.final_lr == 1 and inner.decay != default.decay:
        found.append(f'inner.decay = "{inner.decay}" has no effect with final_lr = 1; lower final_lr, or remove decay')
    if manifest.outer.group_scaling and manifest.outer.optimizer == "delayed-nesterov":
        found.append('outer.group_scaling has no effect with optimizer = "delayed-nesterov"; remove one of them')
    if manifest.round.allowance and not manifest.round.robust:
        found.append("round.allowance has no effect without round.robust; turn that on, or set round.allowance = 0")
    if unused := unused_speed(manifest, manifest.round.allowance):
        found.append(unused)
    codec = manifest.codec
    if get_codec(codec.name).lossless and codec.error_feedback not in (0, 1) and not codec.rank:
        found.append(
            f'codec.error_feedback = {codec.error_feedback:g} has no effect with the lossless codec "{codec.name}"; '
            "remove it"
        )
    data = DataConfig.from_table(manifest.data)
    if data.source == "private":
        found += [
            f'data.{key} has no effect with source = "private", where each node specifies its own files; remove it'
            for key, value in (("path", data.path), ("val_path", data.val_path))
            if value is not None
        ]
    if data.packing is None:
        found += [
            f"data.{key} has no effect on plain text, of which every token is trained; remove it"
            for key, value in (("loss_on", data.loss_on), ("overlong", data.overlong))
            if value is not None
        ]
    return found + expert_warnings(manifest)


def warn(messages: Iterable[str], where: object = None) -> None:
    """Print each message as a warning on standard error, after the name of the file or row ``where``."""
    for message in messages:
        prefix = "" if where is None else f"{where}: "
        print_warning(prefix + message)


def unused_speed(manifest: Manifest, speed: int) -> str | None:
    """Return why granting ``speed`` would do less than the organiser expects, or None."""
    rules = manifest.round
    if speed <= 1 or not (rules.robust and rules.average == "radial"):
        return None
    return (
        f'a speed of {speed} does not raise the weight of an update\'s direction with round.average = "radial"; '
        'use "mean" instead'
    )
