"""Prints the third-party code in the static programs, as license texts or as a CycloneDX SBOM.

A scanner of Cargo.lock would include the dependencies of tests, and miss the C libraries and Rust's standard library.
"""

import argparse
import html
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

LICENSE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
UNLINKED_DIRECTORIES = {"contrib", "debian", "examples", "programs", "tests"}
# Each crate that bundles a C library, with the library's name and the license under which it is used.
BUNDLED = {
    "aws-lc-sys": ("aws-lc", "Apache-2.0 AND ISC AND MIT AND BSD-3-Clause"),
    "glommio": ("liburing", "MIT"),
    "libmimalloc-sys": ("libmimalloc", "MIT"),
    "lz4-sys": ("liblz4", "BSD-2-Clause"),
    "ring": ("boringssl", "Apache-2.0 AND ISC"),
    "zstd-sys": ("libzstd", "BSD-3-Clause"),
}


@dataclass
class Component:
    name: str
    version: str
    license: str
    description: str
    purl: str = ""
    texts: dict[str, str] = field(default_factory=dict)


def run(*command: str, text: str = "") -> str:
    return subprocess.check_output(command, input=text, encoding="utf-8").strip()


def read_texts(root: Path, paths: Iterable[Path]) -> dict[str, str]:
    return {str(path.relative_to(root)): path.read_text("utf-8", "replace") for path in sorted(paths) if path.is_file()}


def license_files(root: Path) -> Iterator[Path]:
    for path in root.rglob("*"):
        if LICENSE_FILE.match(path.name) and UNLINKED_DIRECTORIES.isdisjoint(path.relative_to(root).parts):
            yield path


def crates(packages: list[dict[str, Any]], target: str, features: str) -> Iterator[Component]:
    options = ["--locked", "--edges=normal,no-proc-macro", "--prefix=none", f"--target={target}", features]
    tree = run("cargo", "tree", *options, "--package=millrace", "--package=millrace-bench")
    linked = set(re.findall(r"(?m)^(\S+) v(\S+)", tree))

    for package in packages:
        name = package["name"]
        version = package["version"]
        if not package["source"] or (name, version) not in linked:
            continue
        if not package["license"]:
            sys.exit(f"{name} {version} declares no license")

        root = Path(package["manifest_path"]).parent
        authors = ", ".join(package["authors"]) or "its contributors"
        description = f"A crate by {authors}. Source: {package['repository'] or 'the crate of this name'}"
        purl = f"pkg:cargo/{name}@{quote(version)}"
        texts = read_texts(root, license_files(root))
        yield Component(name, version, package["license"].replace("/", " OR "), description, purl, texts)

        if name in BUNDLED:
            library, expression = BUNDLED[name]
            # Some crates name the library's version after their own, as in 1.11.1+lz4-1.10.0.
            upstream = re.search(r"\+\w+[-.](.+)", version)
            yield Component(library, upstream[1] if upstream else "", expression, f"C code in {name} {version}.")


def standard_library() -> Component:
    version = run("rustc", "--version").split()[1]
    component = Component("rust-std", version, "MIT OR Apache-2.0", "Source: https://github.com/rust-lang/rust")

    notices = Path(run("rustc", "--print=sysroot"), "share/doc/rust/COPYRIGHT-library.html")
    if notices.exists():
        text = html.unescape(re.sub(r"<[^>]*>", "", notices.read_text("utf-8")))
        component.texts[notices.stem] = re.sub(r"\n\s*\n", "\n\n", text)
    else:
        print(f"warning: the standard library's notices are left out, because {notices} is missing", file=sys.stderr)
    return component


def glibc(compiler: str) -> Component:
    numbers = run(compiler, "-E", "-P", "-", text="#include <features.h>\n__GLIBC__ __GLIBC_MINOR__")
    description = "Linked statically; deploy/build.sh in Millrace's sources links the programs with another version."
    description += " Source: https://sourceware.org/glibc"
    share = Path("/usr/share")
    paths = list(share.glob("licenses/glibc/*"))

    if not paths and shutil.which("dpkg-query"):
        archive = Path(run(compiler, "-print-file-name=libc.a")).resolve()
        package = run("dpkg-query", "--search", str(archive)).partition(": ")[0]
        version = run("dpkg-query", "--show", "--showformat=${Version}", package)
        description += f", as built in the distribution's package {package} {version}"
        paths = [share / "doc" / package.partition(":")[0] / "copyright", share / "common-licenses/LGPL-2.1"]

    texts = read_texts(share, paths)
    if not texts:
        sys.exit("glibc's license was not found: put it in /usr/share/licenses/glibc")
    return Component("glibc", ".".join(numbers.split()[-2:]), "LGPL-2.1-or-later", description, texts=texts)


def libgcc(compiler: str) -> Component:
    version = Path(run(compiler, "-print-libgcc-file-name")).parent.name
    return Component("libgcc", version, "GPL-3.0-or-later WITH GCC-exception-3.1", "Source: https://gcc.gnu.org")


def print_licenses(components: list[Component]) -> None:
    print("millrace and millrace-bench contain the following software.")
    print("Where a component has no license file of its own, the standard text of its license applies.")

    first_uses: dict[str, str] = {}
    for component in components:
        title = f"{component.name} {component.version}".strip()
        print(f"\n===== {title}\nLicense: {component.license}\n{component.description}")
        for name, text in component.texts.items():
            if text in first_uses:
                print(f"\n----- {name} is identical to {first_uses[text]}.")
            else:
                first_uses[text] = f"{name} of {title}"
                print(f"\n----- {name}\n{text}")


def sbom_entry(component: Component) -> dict[str, Any]:
    entry = {
        "type": "library",
        "name": component.name,
        "version": component.version,
        "description": component.description,
        "licenses": [{"expression": component.license}],
        "purl": component.purl,
    }
    return {key: value for key, value in entry.items() if value}


def print_sbom(product: Component, components: list[Component]) -> None:
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": sbom_entry(product) | {"type": "application"}},
        "components": [sbom_entry(component) for component in components],
    }
    print(json.dumps(document, indent=2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("format", choices=["licenses", "sbom"])
    parser.add_argument("target", help="the Rust target")
    parser.add_argument("compiler", help="the C compiler that links for the target")
    parser.add_argument("commit", nargs="?", default="unknown")
    parser.add_argument("--features", default="", help="the benchmark's cargo features, separated by commas")
    arguments = parser.parse_args()

    features = "--features=" + ",".join(f"millrace-bench/{name}" for name in arguments.features.split(",") if name)
    platform = f"--filter-platform={arguments.target}"
    metadata = run("cargo", "metadata", "--locked", "--format-version=1", platform, features)
    packages = json.loads(metadata)["packages"]
    components = list(crates(packages, arguments.target, features))
    components += [glibc(arguments.compiler), libgcc(arguments.compiler), standard_library()]

    if arguments.format == "licenses":
        print_licenses(components)
    else:
        broker = next(package for package in packages if package["name"] == "millrace")
        description = f"millrace and millrace-bench of commit {arguments.commit} for {arguments.target}"
        print_sbom(Component("millrace", broker["version"], broker["license"], description), components)


if __name__ == "__main__":
    main()
