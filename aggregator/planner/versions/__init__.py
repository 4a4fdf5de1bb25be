"""Judge versions of a model: their accuracy, their pictures, and whether they are current and may be released."""
