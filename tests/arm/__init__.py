"""`make test-arm`: atoll on an emulated ARM processor. docs/dev/testing.md says what it shows."""
