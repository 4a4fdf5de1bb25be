"""Differential privacy accounting: how much a private job's models reveal about a single device."""
