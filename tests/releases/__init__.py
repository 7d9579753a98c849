"""Records the interface of a release, and runs released code beside the current code."""
