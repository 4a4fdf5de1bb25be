"""`python -m reproduce <study> …`, which the commands in scripts/reproduce call."""

import sys

from reproduce import fbq, fedaq, fedzip, oqfl, privacy, qrfl
from reproduce.cli import main
from reproduce.published import cli as published

STUDIES = {each.STUDY.name: each.STUDY for each in (fbq, qrfl, oqfl, fedzip, fedaq)}

if __name__ == "__main__":
    # Remove the study's name, so that the command recorded in the JSON document does not repeat it.
    name = sys.argv.pop(1)
    if name == "published":
        sys.exit(published.main())
    sys.exit(privacy.main() if name == "privacy" else main(STUDIES[name]))
