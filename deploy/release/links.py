"""Follows and checks the relative links of Markdown files.

links.py follow          reads the paths of files in the repository, and prints them with all that they link to
links.py check FOLDER    fails if a link in FOLDER has no target there

The workspace's tests check the anchors, which copying a page cannot break.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

CODE = re.compile(r"^ *```.*?^ *```|`[^`\n]*`", re.DOTALL | re.MULTILINE)
# An inline link or image, the definition of a reference, or an attribute in HTML.
LINK = re.compile(r'(?:\]\(|^\[[^\]^]+\]: +|\b(?:src|srcset|href)=")([^\s)"]+)', re.MULTILINE)


def link_targets(page: Path) -> list[Path]:
    """The files and folders that a page links to, without other sites and its own sections."""
    prose = CODE.sub("", page.read_text(encoding="utf-8"))
    links = [urlsplit(link) for link in LINK.findall(prose)]
    paths = [unquote(link.path) for link in links if link.path and not link.scheme and not link.netloc]
    return [Path(os.path.normpath(page.parent / path)) for path in paths]


def follow(files: list[Path]) -> set[Path]:
    """Adds the tracked files that the pages link to, also through other pages. A folder counts with all its files."""
    listing = subprocess.check_output(["git", "ls-files", "-z"], text=True)
    tracked = [Path(name) for name in listing.split("\0") if name]

    found = set(files)
    unread = list(files)
    while unread:
        page = unread.pop()
        if page.suffix != ".md":
            continue
        for target in set(link_targets(page)) - found:
            linked = {file for file in tracked if file.is_relative_to(target)} - found
            found |= linked
            unread.extend(linked)
    return found


def check(folder: Path) -> None:
    links = [(page, target) for page in sorted(folder.rglob("*.md")) for target in link_targets(page)]
    if not links:
        sys.exit(f"{folder} has no page with a link; expected the manual")

    dead = [
        f"{page.relative_to(folder)} links to {os.path.relpath(target, folder)}, which is missing"
        for page, target in links
        if not (target.is_relative_to(folder) and target.exists())
    ]
    if dead:
        sys.exit("\n".join(dead))
    print(f"All {len(links)} relative links have a target")


def main() -> None:
    arguments = sys.argv[1:]
    if arguments == ["follow"]:
        files = [Path(line) for line in sys.stdin.read().splitlines()]
        print(*sorted(follow(files)), sep="\n")
    elif len(arguments) == 2 and arguments[0] == "check":
        check(Path(arguments[1]).resolve())
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
