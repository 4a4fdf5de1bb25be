"""Commands of `bitfleet` that none of the three programs has."""
