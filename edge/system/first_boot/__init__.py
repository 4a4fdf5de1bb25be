"""The first boot of a board: apply the settings on its boot partition."""
