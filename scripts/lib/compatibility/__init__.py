"""What scripts/golden writes: bytes, interfaces and tables that later versions must keep."""
