"""Energy meters: one board or device per file behind `base.Meter`."""
