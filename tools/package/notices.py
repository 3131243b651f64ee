"""Prints the licences and notices of the crates in the shipped binaries, each text once: notices.py TARGET"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

NOTICE = re.compile(r"(un)?licen[sc]e|copying|copyright|notice", re.IGNORECASE)
INTRODUCTION = """\
The licence above is Forebay's. Its binaries also contain Rust's standard library (MIT OR Apache-2.0, by the Rust
Project Developers) and code from the crates below. Their unmodified sources are in Cargo's public registry under
these names and versions; `cargo vendor` in Forebay's repository downloads them. Where a crate or a bundled library
offers a choice, Forebay uses a permissive licence. A crate without a licence file is under the standard text of
the licence that it names.
"""


def output(command):
    return subprocess.check_output(command.split(), encoding="utf-8")


def shipped_crates(target):
    # `cargo metadata` alone would add the dependencies of tests.
    tree = output(f"cargo tree --locked --target {target} -p forebay-tools -p forebay-bench --edges normal --prefix none")
    shipped = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    crates = json.loads(output(f"cargo metadata --locked --format-version 1 --filter-platform {target}"))["packages"]
    return [crate for crate in crates if crate["source"] and (crate["name"], crate["version"]) in shipped]


def main(target):
    sys.stdout.reconfigure(encoding="utf-8")
    print(f"\n{'=' * 80}\n{INTRODUCTION}")
    files_by_text = defaultdict(list)
    for crate in shipped_crates(target):
        name, folder = f"{crate['name']} {crate['version']}", Path(crate["manifest_path"]).parent
        print(f"{name}: {crate['license']}; by {', '.join(crate['authors']) or 'its contributors'}")
        # Subfolders have the licences of bundled code, such as liburing and LMDB.
        for path in sorted(folder.rglob("*")):
            if NOTICE.match(path.name) and path.is_file() and path.suffix != ".rs":
                text = path.read_text(encoding="utf-8", errors="replace").strip("\n")
                files_by_text[text].append(f"{name}: {path.relative_to(folder)}")
    for text, files in files_by_text.items():
        print("", "=" * 80, *files, "", text, sep="\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
