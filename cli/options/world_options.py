"""The options of ``atoll node`` that make several GPUs or machines one peer."""

from functools import partial
from typing import Annotated

from atoll.cli.options.option import option
from atoll.node.islands.ranks.world_options import DEFAULT_PORT, MAX_PROCESSES

_option = partial(option, env=True, group="Several GPUs or machines")

GpusOption = Annotated[
    int | None,
    _option(
        "--gpus",
        "The GPUs to shard the model over, or to hold one stage each.",
        default="those that train fastest",
        min=1,
        max=MAX_PROCESSES,
    ),
]
ProcessesOption = Annotated[
    int, _option("--processes", "With --device cpu: the processes that stand for GPUs.", min=1, max=MAX_PROCESSES)
]
NnodesOption = Annotated[
    str, _option("--nnodes", "The number of your machines that train together as one node.", "N|MIN:MAX")
]
NodeRankOption = Annotated[
    int | None,
    _option(
        "--node-rank", "This machine's number, from 0. Machine 0 joins the run, and the others only train.", "K", min=0
    ),
]
RdzvEndpointOption = Annotated[
    str | None,
    _option(
        "--rdzv-endpoint",
        f"The address of machine 0 on a private network. The port defaults to {DEFAULT_PORT}.",
        "HOST[:PORT]",
    ),
]
RdzvIdOption = Annotated[
    str, _option("--rdzv-id", "A name that all the machines must give, such as the job's id.", "NAME")
]
RdzvTimeoutOption = Annotated[
    float, _option("--rdzv-timeout", "How long the machines wait for each other, also after losing one.", "SECONDS")
]
