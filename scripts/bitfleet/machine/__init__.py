"""This machine: its programs, its compilers and packages, and the figures measured on it."""
