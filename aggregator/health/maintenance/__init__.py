"""Keep the stored state intact and small: repair damaged files, and delete old files and rows."""
