"""Writes an image archive of one program and the libraries that it links to standard output. Nothing is pulled."""

import argparse
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path

USER = 65532
# Large parts of a Python installation that a program does not need.
OMITTED = {"__pycache__", "site-packages", "test"}


def add(archive: tarfile.TarFile, name: str, data: bytes = b"", **fields: object) -> None:
    entry = tarfile.TarInfo(name)
    for field, value in {"size": len(data), "mode": 0o755, **fields}.items():
        setattr(entry, field, value)
    archive.addfile(entry, io.BytesIO(data))


def make_layer(program: str, destination: str, directories: dict[str, str]) -> bytes:
    modules = [
        str(file)
        for source in directories
        for file in Path(source).rglob("*.so")
        if not OMITTED.intersection(file.relative_to(source).parts)
    ]
    linked = subprocess.run(["ldd", program, *modules], capture_output=True, text=True, check=False).stdout
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as archive:
        add(archive, "data", type=tarfile.DIRTYPE, uid=USER, gid=USER)
        archive.add(program, destination)
        for file in ["/etc/ssl/certs/ca-certificates.crt", *set(re.findall(r"(/\S+) \(0x", linked))]:
            archive.add(os.path.normpath(file))
        for source, target in directories.items():
            archive.add(source, target, filter=lambda entry: None if Path(entry.name).name in OMITTED else entry)
    return layer.getvalue()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="such as localhost/pause:1")
    parser.add_argument("program")
    parser.add_argument("entrypoint", type=str.split, help="the program's path in the image, and its arguments")
    parser.add_argument("environment", nargs="*", metavar="NAME=VALUE")
    parser.add_argument("--directory", nargs=2, action="append", default=[], metavar=("SOURCE", "TARGET"), help="also copy this")
    options = parser.parse_args()

    layer = make_layer(options.program, options.entrypoint[0], dict(options.directory))
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]},
        "config": {"User": f"{USER}:{USER}", "Env": options.environment, "Entrypoint": options.entrypoint},
    }
    manifest = [{"Config": "config.json", "RepoTags": [options.name], "Layers": ["layer.tar"]}]

    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
        add(archive, "layer.tar", layer)
        add(archive, "config.json", json.dumps(config).encode())
        add(archive, "manifest.json", json.dumps(manifest).encode())


if __name__ == "__main__":
    main()
