"""Installs the programs under test, by name, from Debian, npm and conda-forge."""

import os
import shutil
import subprocess
import unittest
from pathlib import Path
from typing import NoReturn

from support import CLIENTS


def unavailable(why: str) -> NoReturn:
    if os.environ.get("CI") == "true":
        raise AssertionError(f"{why}, and with CI=true no test may be skipped")
    raise unittest.SkipTest(f"SKIPPED: {why}")


def run(*command: str | Path) -> str:
    if not shutil.which(command[0]):
        unavailable(f"{command[0]} is not installed")
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600)
    if ended.returncode != 0:
        unavailable(f"`{' '.join(map(str, command))}` failed: {ended.stderr[-500:]}")
    return ended.stdout


def debian(program: str, package: str) -> str:
    """The program's path. The package is installed only if the program is not on PATH."""
    if not shutil.which(program):
        run("apt-get", "update")
        run("apt-get", "install", "-y", "--no-install-recommends", package)
    return shutil.which(program) or unavailable(f"{package} does not provide {program}")


def debian_files(path: str, package: str) -> Path:
    """A file or directory of a package."""
    if not Path(path).exists():
        run("apt-get", "update")
        run("apt-get", "install", "-y", "--no-install-recommends", package)
    return Path(path)


def java_sdk() -> Path:
    """The jars of AWS's SDK, which Debian and conda-forge lack. This package of AWS's ships them beside DynamoDB Local."""
    return npm_files("amplify-dynamodb-simulator@2.9.30", "emulator/DynamoDBLocal_lib")


def conda(program: str, package: str) -> Path:
    """The program's path."""
    return conda_files(f"bin/{program}", package)


def conda_files(path: str, package: str) -> Path:
    """A file or directory of a package."""
    prefix = Path(CLIENTS, package)
    if not (prefix / path).exists():
        run(
            "micromamba",
            "create",
            "--yes",
            "--quiet",
            "--prefix",
            prefix,
            "--override-channels",
            "--channel",
            "conda-forge",
            package,
        )
    return prefix / path


def npm(name: str, *packages: str) -> Path:
    """The directory that has the packages in its node_modules."""
    prefix = Path(CLIENTS, name)
    run("npm", "install", "--prefix", prefix, "--no-audit", "--no-fund", "--ignore-scripts", *packages)
    return prefix


def npm_files(package: str, directory: str) -> Path:
    """One directory of a package, without the package's dependencies."""
    prefix = Path(CLIENTS, package)
    if not (prefix / "package" / directory).exists():
        prefix.mkdir(exist_ok=True)
        archive = prefix / run("npm", "pack", "--silent", "--pack-destination", prefix, package).strip()
        run("tar", "--extract", "--file", archive, "--directory", prefix, f"package/{directory}")
        archive.unlink()
    return prefix / "package" / directory
