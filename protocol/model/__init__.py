"""A model as both sides see it: its table of layers, its precisions and its weights."""
