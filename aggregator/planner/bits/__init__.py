"""Choose the bits of a round's updates and steps. `choice` is the entry; `layers` only serves `bitfleet plan`."""
