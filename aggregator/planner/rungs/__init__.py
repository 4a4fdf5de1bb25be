"""Choose each device's rung. `choice.choose_rungs` is the entry."""
