"""`doctor --report`: runs every kind of work on this board, and writes a report that its owner can publish."""
