"""Turned copies of pictures: what a job has decided on them, and how to say it."""
