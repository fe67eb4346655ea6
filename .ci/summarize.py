"""Print the totals of JUnit reports: python summarize.py DIRECTORY."""

import sys
from pathlib import Path
from xml.etree import ElementTree

total = failed = skipped = 0
for report in Path(sys.argv[1]).glob("*.xml"):
    for suite in ElementTree.parse(report).iter("testsuite"):  # noqa: S314 - pytest wrote it
        total += int(suite.attrib["tests"])
        failed += int(suite.attrib["failures"]) + int(suite.attrib["errors"])
        skipped += int(suite.attrib["skipped"])

passed = total - failed - skipped
sys.stdout.write(f"{passed} passed, {failed} failed, {skipped} skipped\n")
