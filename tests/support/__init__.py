"""Small models, mock servers and other helpers that several test packages share."""
