"""`python -m flash`, the former name of `bitfleet flash`."""

from bitfleet.flash.cli import main

main()
