"""Trains only the classifier, in numpy, on features computed by the installed integer model."""
