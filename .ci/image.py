"""Does by hand what deploy/Containerfile says, for a machine without a container engine.

usage: image.py CONTEXT FOLDER ARCHITECTURE

FOLDER becomes the image's root folder. Prints the command that a container runs, a word on each line. Knows
the instructions that the file uses; anything else, and a file that is not there, is an error.
"""

import json, os, shutil, sys
from pathlib import Path

context, root = map(Path, sys.argv[1:3])
architecture = sys.argv[3]
command = {}


def copy(words):
    options = {}
    while words[0].startswith("--"):
        name, _, options[name] = words.pop(0).partition("=")
    *sources, target = words
    for pattern in sources:
        found = list(context.glob(pattern.lstrip("/")))
        assert found, f"COPY: there is no {pattern}"
        for source in found:
            # Of a folder the contents are copied, as the builders do.
            for path in sorted(source.iterdir()) if source.is_dir() else [source]:
                to = root / target.lstrip("/")
                if source.is_dir() or target.endswith("/"):
                    to /= path.name
                to.parent.mkdir(parents=True, exist_ok=True)
                (shutil.copytree if path.is_dir() else shutil.copy)(path, to)
                owner, _, group = options.get("--chown", "0:0").partition(":")
                for copied in [to, *to.rglob("*")]:
                    os.chown(copied, int(owner), int(group))
                    if "--chmod" in options:
                        copied.chmod(int(options["--chmod"], 8))


for line in Path("deploy/Containerfile").read_text().splitlines():
    instruction, _, rest = line.partition(" ")
    match instruction:
        case "FROM":
            assert rest == "scratch", f"FROM {rest}"
            root.mkdir()
        case "COPY":
            copy(rest.replace("$TARGETARCH", architecture).split())
        case "ENTRYPOINT" | "CMD":
            command[instruction] = json.loads(rest)
        case "" | "#" | "ARG" | "USER" | "VOLUME" | "EXPOSE":
            pass
        case _:
            sys.exit(f"unknown: {line}")
print(*command["ENTRYPOINT"], *command["CMD"], sep="\n")
