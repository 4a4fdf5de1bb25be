"""The energy that devices have spent and may spend, and the precisions that follow from it."""
