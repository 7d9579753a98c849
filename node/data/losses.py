"""The warnings for data that can spare nothing for validation."""

TOO_SMALL = (
    "the data is too small or repetitive to spare a validation set, so all is trained, and its loss says nothing about "
    "new data; give one with --val-data"
)
NO_SCORED_EXAMPLE = (
    "the files with examples are too short or too repetitive to spare one, so the validation loss measures only the "
    "plain text; give separate examples with --val-data, or join short files into one table"
)
