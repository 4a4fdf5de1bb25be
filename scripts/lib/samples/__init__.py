"""Pictures and networks to try things on."""
