"""Uploads an exported model to the Hugging Face Hub, or to the server in ``HF_ENDPOINT``."""

import contextlib
import hashlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.installation import hf
from atoll.node.hub.access import REPOSITORY
from atoll.node.hub.history import MANUAL, WEIGHTS, History, title_of
from atoll.node.hub.writing import open_repository, refusal_in, writing
from atoll.node.models.files import read_settings
from atoll.node.models.huggingface.lora import ADAPTER_CONFIG
from atoll.node.models.layer_files import SINGLE_WEIGHTS
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import AtollError, NetworkError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import hash_range

if TYPE_CHECKING:
    from huggingface_hub import CommitOperationAdd

REPLACED = ("model*.safetensors", "model.safetensors.index.json", "config.json", "adapter_*")
"""The files of an earlier upload that are deleted. They would be loaded instead of new ones in another format."""
CARD = "README.md"
BESIDE = "atoll-"
"""The prefix of a card or a licence whose own name the repository's owner has taken."""
ATTEMPTS = 3
"""How often a commit is tried if others commit meanwhile."""
_LOG_IN = f"log in with {hf('auth login')}, or set HF_TOKEN to a token with write access"


def check_upload(name: str, flag: str = "--push-to-hub") -> None:
    """Raise :class:`UsageError` if an upload to the repository ``name`` cannot succeed. Nothing is sent."""
    from huggingface_hub import get_token

    if not re.fullmatch(REPOSITORY, name) or re.search(r"--|\.\.|[.-]$|\.git$", name):
        raise UsageError(f"{flag} takes a repository such as USER/my-model, found {printable(name, 100)!r}")
    if get_token() is None:
        raise UsageError(f"{flag} needs a Hugging Face account; {_LOG_IN}")


def upload(folder: Path, record: Mapping[str, Any], name: str, *, is_private: bool) -> str:
    """Upload an export, create the repository if necessary, and return its URL. Other files in ``folder`` stay here.

    Only files that atoll has uploaded are replaced, and they stay in the repository's history.

    Raises:
        UsageError: The export refers to a base model that is not on the Hub, the token may not write, or the
            repository holds a model that atoll has not uploaded, or is public although ``is_private`` is set.
        ResourceError: The account's storage is full.
        NetworkError: The Hub cannot be reached.
    """
    from huggingface_hub import errors

    names = [path for path in record["files"] if (folder / path).is_file()]
    if record["format"] == "peft":
        base = read_settings(folder / ADAPTER_CONFIG, ADAPTER_CONFIG).get("base_model_name_or_path")
        if not base or os.path.isabs(base):
            raise UsageError("the adapter's base model is not on the Hub, so nobody could load it there; add --merge")
        names = [one for one in names if one != SINGLE_WEIGHTS]  # It is the state dict for the organiser's script.
    with writing(name) as api:
        repository = open_repository(api, name, is_private=is_private, public_flag="--public")
        for _ in range(ATTEMPTS):
            try:
                _commit(History(api, repository.repo_id, record["run"]), folder, names, record)
                return str(repository)
            except errors.HfHubHTTPError as error:
                if error.response.status_code != 412:
                    raise
    raise NetworkError(f"somebody else keeps committing to {name}; try it again")


def _commit(history: History, folder: Path, names: Sequence[str], record: Mapping[str, Any]) -> None:
    """Commit the files ``names``. The Hub answers HTTP 412 if ``history`` is out of date by then."""
    from huggingface_hub import CommitOperationAdd, CommitOperationDelete

    foreign = history.foreign_files()
    different = [path for path in foreign if path not in names or not _has_digest(folder / path, foreign[path])]
    documents = {CARD, *(path for terms in record.get("licenses", ()) for path in terms["files"])}
    history.refuse_another_model(different, needed=set(names) - documents)
    if ADAPTER_CONFIG in foreign and ADAPTER_CONFIG not in names:
        raise UsageError(f"{history.name} has an edited {ADAPTER_CONFIG}, which would hide this model; remove it there")
    kept = sorted(set(names).intersection(different))
    renamed = {path: BESIDE + path for path in kept if path in documents}
    additions = []
    for path in names:
        target = renamed.get(path, path)
        if target not in foreign:
            additions.append(
                CommitOperationAdd(target, _card(folder, renamed, history.name) if path == CARD else folder / path)
            )
    earlier = {file.path for file in history.files(history.head)} - {*foreign, *names, *renamed.values()}
    stale = [path for path in earlier if any(fnmatchcase(path, form) for form in (*REPLACED, f"{BESIDE}*"))]
    note = f"kept the owner's {', '.join(kept)}" if kept else ""
    if renamed:
        note += f"; see {', '.join(renamed.values())} for this model"
    with _explained_transfer(history, additions):
        history.api.create_commit(
            history.name,
            [*map(CommitOperationDelete, sorted(stale)), *additions],
            commit_message=title_of(record["run"], record["outer_step"]),
            commit_description=note if _is_of_publisher(folder) else MANUAL,
            parent_commit=history.head,
        )
    if note:
        print_warning(f"the upload has {note}")


def _is_of_publisher(folder: Path) -> bool:
    """Return whether an observer's ``--publish`` has asked for the export in ``folder``."""
    return folder.parts[-2:] == ("publish", "model") and folder.with_name("export.out").is_file()


def _has_digest(path: Path, digest: str) -> bool:
    hasher = hashlib.sha256() if len(digest) == 64 else hashlib.sha1(b"blob %d\0" % path.stat().st_size)
    return hash_range(path, hasher) == digest


def _card(folder: Path, renamed: Mapping[str, str], name: str) -> bytes:
    """Return the card, with the names that its licence files have in the repository."""
    text = (folder / CARD).read_bytes().decode()
    for old, new in renamed.items():
        text = new.join(re.split(rf"(?<![\w./-]){re.escape(old)}(?![\w-]|\.\w)", text))
    # The header may name only the usual licence files without a URL.
    url = f"https://huggingface.co/{name}/blob/main/"
    return re.sub(rf'(?m)^license_link: "?(?={BESIDE})', lambda start: start[0] + url, text).encode()


@contextlib.contextmanager
def _explained_transfer(history: History, additions: Sequence[CommitOperationAdd]) -> Iterator[None]:
    """Turn the failures of a large file's transfer and of the card's check into atoll errors."""
    try:
        yield
    except (RuntimeError, ValueError, ConnectionError, PermissionError) as error:
        refusal = refusal_in(error, history.name) or _ask_why(history, additions)
        if refusal is not None:
            raise refusal from None
        if str(error).startswith("Invalid metadata"):
            raise NetworkError(f"the Hub rejects the model card ({printable(str(error), 300)})") from None
        reason = printable(str(error.__cause__ or error), 300)
        raise NetworkError(f"the upload to {history.name} has failed ({reason}); try it again") from None


def _ask_why(history: History, additions: Sequence[CommitOperationAdd]) -> AtollError | None:
    """Ask for permission to upload, and return the refusal. Xet's client drops the Hub's explanation of one."""
    from huggingface_hub import get_session
    from huggingface_hub.lfs import post_lfs_batch_info
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status

    url = f"{history.api.endpoint}/api/models/{history.name}/xet-write-token/main"
    weights = [addition.upload_info for addition in additions if WEIGHTS.fullmatch(addition.path_in_repo)]
    try:
        hf_raise_for_status(get_session().get(url, headers=build_hf_headers()))
        post_lfs_batch_info(weights, token=None, repo_type="model", repo_id=history.name)  # This one states the sizes.
    except Exception as error:  # The HTTP client's exceptions have no common base class with the Hub's.
        return refusal_in(error, history.name)
    return None
