"""The feature sums that a rung's classifier is solved from."""
