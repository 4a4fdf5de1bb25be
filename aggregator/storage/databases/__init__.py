"""The database backends."""
