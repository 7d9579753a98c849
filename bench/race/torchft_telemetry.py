"""Importing this module makes torchft 0.2.0 importable beside opentelemetry-sdk 1.46, which atoll is tested with.

torchft imports a class that this release has removed. It only uses the class if its telemetry is switched on.
"""

import logging
import warnings

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)
    from opentelemetry.sdk import _logs

if not hasattr(_logs, "LoggingHandler"):
    _logs.LoggingHandler = logging.NullHandler
