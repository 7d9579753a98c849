"""Print the tests that failed according to some JUnit reports, each with the first line of its error.

``.ci/run`` prints them last, because a CI service may keep only the end of a long log.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

MOST_TESTS = 20
MOST_CHARACTERS = 300


def failed_tests(report: Path) -> Iterator[str]:
    """Yield a line for each test that failed or had an error."""
    for case in ElementTree.parse(report).iter("testcase"):
        for problem in (*case.iter("failure"), *case.iter("error")):
            message = problem.get("message", "").partition("\n")[0]
            yield f"{case.get('classname')}::{case.get('name')}: {message[:MOST_CHARACTERS]}"


def main(reports: list[str]) -> None:
    lines = [line for report in reports for line in failed_tests(Path(report))]
    for line in lines[:MOST_TESTS]:
        print(line)
    if len(lines) > MOST_TESTS:
        print(f"and {len(lines) - MOST_TESTS} more")


if __name__ == "__main__":
    main(sys.argv[1:])
