"""Reports as single HTML files, without scripts or outside requests."""
