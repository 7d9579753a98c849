"""Hugging Face architectures and their LoRA adapters.

The entry point is :mod:`.hf`. It may import what ``models`` may.
"""
