"""Gives the prompts of ``atoll host`` to its observer. They stay in its folder, where ``atoll run`` replaces them."""

from atoll.protocol.base.state_folder import OBSERVER_FOLDER, folder_error
from atoll.protocol.status.results.answers import ANSWERS_FILE, PROMPTS_FILE, write_prompts
from atoll.protocol.watch.prompts import Prompt

from .folder import HostFolder


def keep_prompts(folder: HostFolder, prompts: list[Prompt] | None, *, can_show: bool) -> None:
    """Store new prompts. With None, the last ones stay, or else the default ones apply.

    Args:
        folder: The server's folder.
        prompts: The prompts of ``--prompts``.
        can_show: Whether the server has a page and an observer that evaluates.
    """
    observer = folder.path / OBSERVER_FOLDER
    try:
        if not can_show:
            (observer / ANSWERS_FILE).unlink(missing_ok=True)
        elif prompts is not None or not (observer / PROMPTS_FILE).exists():
            write_prompts(observer, prompts)
    except OSError as error:
        raise folder_error(folder.path, error) from None
