"""Warnings that tell the user what to do about a run. Nothing here affects a round."""
