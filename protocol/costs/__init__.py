"""Models of what work costs on a board: time, memory and energy."""
