"""Choose the bits of a round's updates and steps, in `choice`. `layers` only serves `bitfleet service plan`."""
