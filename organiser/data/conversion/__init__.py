"""Turns workbooks, documents, web pages, mail and chat exports into CSV, text and JSON Lines on their owner's machine.

A run pins and shares only the results, so its nodes need none of this code. The entry point is :mod:`.store`, which
tells the kind of a file and converts it.

What a peer gets is therefore what it trains on, and a better converter needs no new protocol.
"""
