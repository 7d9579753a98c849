"""The entry point for a run with stages. A node imports the code of stages only through this module."""

from ..machine import Devices
from ..options import NodeOptions
from ..session import Session
from .stage_box import OnEvent, StageBox
from .stage_node import StageNode


def build_stage_node(
    session: Session, options: NodeOptions, name: str, devices: Devices, on_event: OnEvent
) -> StageNode | StageBox:
    """Return a box with a node on each device if the run allows that, or else one node."""
    if session.manifest.has_boxes and len(devices.names) > 1 and options.world.machines == 1:
        return StageBox(session, options, name, devices.names, on_event)
    return StageNode(session, options, name, devices.world)
