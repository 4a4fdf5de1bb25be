"""The files that all programs write for their user: outputs and the cache. No other part of `protocol` opens a file."""
