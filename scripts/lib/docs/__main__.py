"""Generate the manual's reference and benchmark tables, and build the manual as a searchable site in build/site.

    scripts/docs             after changing a command, a setting, a route, a public name or a benchmark's record
    scripts/docs --serve     and read the site in a browser

The site's navigation is that of docs/README.md. A broken link fails the build.
"""

import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from itertools import chain

from bitfleet.provisioning.source import ROOT
from docs import benchmarks, reference, site


def main() -> None:
    parser = ArgumentParser("scripts/docs", description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument(
        "--check", action="store_true", help="Only list outdated pages, and exit with 1 if there are any."
    )
    parser.add_argument("--no-site", action="store_true", help="Only generate the reference and the tables.")
    parser.add_argument("--serve", action="store_true", help="Serve the site on this machine after building it.")
    options = parser.parse_args()

    pages = chain(reference.generated(), benchmarks.generated())
    outdated = {file: text for file, text in pages if not file.exists() or file.read_text(encoding="utf-8") != text}
    if options.check:
        for file in outdated:
            print(f"{file.relative_to(ROOT)} is outdated: run scripts/docs")
        sys.exit(1 if outdated else 0)
    for file, text in outdated.items():
        file.write_text(text, encoding="utf-8")
        print(f"wrote {file.relative_to(ROOT)}")
    if options.no_site:
        return
    if problems := site.build(site.OUTPUT):
        sys.exit(problems)
    print(f"wrote {site.OUTPUT.relative_to(ROOT)}")
    if options.serve:
        site.serve(site.OUTPUT)


if __name__ == "__main__":
    main()
