"""The options for pipeline stages."""

from typing import Annotated

from atoll.cli.options.option import option

from .setting_options import setting

STAGES = "Stages"

StagesOption = Annotated[
    int | None, setting("--stages", "Cut the model into N pipeline stages. A node holds one.", STAGES, min=1, max=64)
]
ActivationsOption = Annotated[str | None, setting("--activations", "How activations travel between stages.", STAGES)]
BottleneckOption = Annotated[int | None, setting("--bottleneck", group=STAGES, min=1)]
StageOption = Annotated[
    int | None,
    option(
        "--stage",
        "In a run with stages, hold stage N, counted from 0. Further GPUs take the stages beside it.",
        env=True,
        group=STAGES,
        default="the stage that needs this node most",
        min=0,
    ),
]
