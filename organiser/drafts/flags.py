"""The manifest fields that have a flag of their own, by the name of the flag's parameter.

These tables are complete: any other field is set with ``--set``. The command line imports this module at its start.
"""

MODEL_FLAGS = {
    "preset": "model.preset",
    "model": "model.name",
    "from_scratch": "model.from_scratch",
    "init_from": "model.init_from",
    "tokenizer": "model.tokenizer",
    "context": "model.context",
    "lora": "model.lora_rank",
    "base_dtype": "model.base_dtype",
    "stages": "stages.count",
    "activations": "stages.activations",
    "bottleneck": "model.bottleneck",
}
"""The fields of :class:`.model_choice.ModelChoice`."""
EXAMPLE_FLAGS = {name: f"data.{name}" for name in ("columns", "chat_template", "loss_on")}
"""The flags that say how examples are read."""
DATA_FLAGS = EXAMPLE_FLAGS | {
    "data": "data.path",
    "val_data": "data.val_path",
    "text_field": "data.text_field",
    "rehearse": "data.rehearsal",
}
PATH_KEYS = ("data.path", "data.val_path")
"""The keys whose value is a list of paths in a command line's draft."""
_ROUND = ("inner_steps", "overlap", "fragments", "by", "every", "quorum", "max_group", "average", "weights", "robust")
PLAIN_FLAGS = {name: f"round.{name}" for name in _ROUND} | {
    "name": "name",
    "seed": "model.seed",
    "optimizer": "inner.optimizer",
    "batch": "inner.batch",
    "decay": "inner.decay",
    "group_scaling": "outer.group_scaling",
    "codec": "codec.name",
    "rank": "codec.rank",
    "rounds": "budget.rounds",
    "admit": "access.admit",
}
"""The flags whose value goes into the manifest as it is."""
FLAGS = MODEL_FLAGS | DATA_FLAGS | PLAIN_FLAGS
FLAG_OF = {key: "--" + name.replace("_", "-") for name, key in FLAGS.items()}
"""The flag of each key that has one."""
