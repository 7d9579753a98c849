"""The precisions in which a device can train. The command line needs them before it loads anything heavy."""

from typing import Literal

Precision = Literal["float32", "bfloat16", "float16"]
