"""Packs a built `forebay` into a Python wheel: make_wheel.py VERSION ARCH BINARY LICENCES DIR

The binary is the wheel's script, so no Python process stands between it and a test suite's signals.
"""

import base64
import hashlib
import re
import stat
import subprocess
import sys
import zipfile
from pathlib import Path


def platform_tag(arch, binary):
    """Names the oldest glibc that runs the binary, so that pip rejects older systems."""
    headers = subprocess.check_output(["readelf", "--version-info", binary], text=True)
    minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers)))
    return f"manylinux_2_{minor}_{arch}"


def record(path, content):
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{path},sha256={digest},{len(content)}\n"


def main(version, arch, binary, licences, folder):
    name, tag = f"forebay-{version}", f"py3-none-{platform_tag(arch, binary)}"
    script, info = f"{name}.data/scripts/forebay", f"{name}.dist-info"
    files = {
        script: Path(binary).read_bytes(),
        f"{info}/LICENSES.txt": Path(licences).read_bytes(),
        f"{info}/METADATA": (
            f"Metadata-Version: 2.1\nName: forebay\nVersion: {version}\nLicense: Apache-2.0\n"
            "Summary: The forebay command. `forebay dev` serves the DynamoDB API locally.\n"
        ).encode(),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nGenerator: forebay\nRoot-Is-Purelib: false\nTag: {tag}\n".encode(),
    }
    files[f"{info}/RECORD"] = ("".join(record(*file) for file in files.items()) + f"{info}/RECORD,,\n").encode()
    with zipfile.ZipFile(f"{folder}/{name}-{tag}.whl", "w") as wheel:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (stat.S_IFREG | (0o755 if path == script else 0o644)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)
    print(wheel.filename)


if __name__ == "__main__":
    main(*sys.argv[1:])
