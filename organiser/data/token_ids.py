"""Finds out whether data has been tokenised already, without reading all of it."""

from atoll.node.data.formats.documents import format_of
from atoll.node.models.data_config import DataConfig
from atoll.protocol.sync.file_list import split_paths
from atoll.protocol.sync.locations import SCHEME

from .hub_survey import survey_hub
from .survey import select_local

ID_COLUMN = "input_ids"


def holds_token_ids(config: DataConfig) -> bool:
    """Return whether any source of the training data holds token ids instead of text.

    The columns of a Hub data set are known only if its card lists them.

    Raises:
        DataError: A Hub data set is unknown, or a source has no usable files.
        NetworkError: The Hub cannot be reached.
    """
    paths = split_paths(config.path)
    if not config.weights and not any(path.startswith(SCHEME) for path in paths):
        return _is_tokenised(config)
    for number, path in enumerate(paths):
        source = config.of_source(number).model_copy(update={"path": path, "val_path": None})
        if _is_tokenised(source):
            return True
    return False


def _is_tokenised(config: DataConfig) -> bool:
    if str(config.path).startswith(SCHEME):
        survey = survey_hub(config, None)
        files = survey.selection.files
        is_chosen = config.text_field or config.columns
        if ID_COLUMN in survey.listed_columns and not is_chosen:
            return True
    else:
        files = select_local(config).files
    has_id_files = any(format_of(file.name) == "tokens" for file in files)
    has_id_rows = any((file.column or "").startswith(f"{ID_COLUMN}=") for file in files)
    return has_id_files or has_id_rows
