"""This machine: its processor, its programs, and its compilers and packages."""
