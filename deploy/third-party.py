#!/usr/bin/env python3
"""Lists the software of others that the packages contain. Run by dist.sh, at the top of the repository.

usage: third-party.py CRIU_DEBS_DIRECTORY OUTPUT_DIRECTORY

Writes PACKAGE.txt, with the notices and source references of each package, and bom.json, a CycloneDX bill of
materials. Fails if a component has no license text. The lists can name more than the linker has kept.
"""

import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

# The crates of each package's binaries.
BINARIES = {"clusterctl": ["clusterctl"], "dray": ["dray-scheduler", "dray-node-agent"]}

# The C code that crates compile into the binaries: its name and license. It has the version in the crate's source.
C_CODE = {
    "libbpf-sys": ("libbpf", "LGPL-2.1-only OR BSD-2-Clause"),
    "libmimalloc-sys": ("mimalloc", "MIT"),
    "ring": ("BoringSSL", "Apache-2.0 AND ISC"),
    "zstd-sys": ("zstd", "BSD-3-Clause OR GPL-2.0-only"),
}

# libbpf-sys has copies of these, but the agent links the system's.
NOT_BUILT = {"libbpf-sys": {"elfutils", "zlib"}}

LICENSE_FILE = re.compile(r"(?i)((un)?license|licence|copying|copyright|notice)(?!.*\.(rs|yml)$)")
APACHE_LICENSE = Path("LICENSE")


@dataclass(frozen=True)
class Component:
    name: str
    version: str
    purl: str
    # An SPDX expression. A Debian package has none: its copyright file has a license for each source file.
    license: str | None
    source: str
    texts: tuple[str, ...]


def main():
    criu_debs, output = map(Path, sys.argv[1:])
    rustc = dict(re.findall(r"(?m)^(\w+): (.*)", run("rustc", "-vV")))
    metadata = json.loads(run("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", rustc["host"]))

    packages = {name: [rust_library(rustc["release"]), *crates(metadata, roots)] for name, roots in BINARIES.items()}
    packages["clusterctl"] += npm_packages(Path("ctl/console"))
    packages["dray-criu"] = [debian_package(deb) for deb in sorted(criu_debs.glob("*.deb"))]
    if not packages["dray-criu"]:
        sys.exit(f"{criu_debs} has no packages")

    output.mkdir(parents=True, exist_ok=True)
    for name, components in packages.items():
        (output / f"{name}.txt").write_text(notices(name, components), encoding="utf-8")

    version = next(crate["version"] for crate in metadata["packages"] if crate["name"] == "clusterctl")
    (output / "bom.json").write_text(json.dumps(bill_of_materials(version, packages), indent=2) + "\n")


def rust_library(version):
    source = f"https://static.rust-lang.org/dist/rustc-{version}-src.tar.xz"
    texts = ("Copyright The Rust Project Developers", read(APACHE_LICENSE))
    return Component("Rust standard library", version, f"pkg:generic/rust@{version}", "MIT OR Apache-2.0", source, texts)


def crates(metadata, roots):
    for crate in linked_crates(metadata, roots):
        name = crate["name"]
        version = crate["version"]
        purl = f"pkg:cargo/{name}@{quote(version)}"
        source = f"https://crates.io/api/v1/crates/{name}/{quote(version)}/download"
        # Old crates write a slash for OR.
        expression = re.sub(r"\s*/\s*", " OR ", crate["license"])
        yield Component(name, version, purl, expression, source, crate_texts(crate, metadata["packages"]))

        if crate["links"]:
            if name not in C_CODE:
                sys.exit(f"the crate {name} links native code; add it to C_CODE in {sys.argv[0]}")
            library, expression = C_CODE[name]
            text = f"The notices of {library} are under {name}."
            yield Component(library, f"as in {name} {version}", f"{purl}#{library}", expression, source, (text,))


def linked_crates(metadata, roots):
    """The crates of others that `roots` depend on, without those that only build or test them."""
    by_id = {crate["id"]: crate for crate in metadata["packages"]}
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}

    pending = [member for member in metadata["workspace_members"] if by_id[member]["name"] in roots]
    found = set()
    while pending:
        crate = by_id[pending.pop()]
        if crate["id"] in found or any("proc-macro" in target["kind"] for target in crate["targets"]):
            continue
        found.add(crate["id"])
        for dependency in dependencies[crate["id"]]:
            if any(kind["kind"] is None for kind in dependency["dep_kinds"]):
                pending.append(dependency["pkg"])

    return [by_id[key] for key in sorted(found) if by_id[key]["source"]]


def crate_texts(crate, all_crates):
    # Some crates are published without the license file at the top of their repository.
    siblings = [other for other in all_crates if crate["repository"] and other["repository"] == crate["repository"]]
    for candidate in [crate, *siblings]:
        directory = Path(candidate["manifest_path"]).parent
        if texts := license_texts(directory, NOT_BUILT.get(candidate["name"], ())):
            return texts

    if "Apache-2.0" in crate["license"] and " AND " not in crate["license"]:
        return (f"By {', '.join(crate['authors'])}. Used under the Apache License.", read(APACHE_LICENSE))
    sys.exit(f"found no license text for the crate {crate['name']} {crate['version']}")


def npm_packages(console):
    for path, package in json.loads(read(console / "package-lock.json"))["packages"].items():
        name = path.rpartition("node_modules/")[2]
        # esbuild makes the bundle, and isn't in it.
        if not path or package.get("dev") or re.match(r"@?esbuild($|/)", name):
            continue

        version = package["version"]
        source = f"https://registry.npmjs.org/{name}/-/{name.rpartition('/')[2]}-{version}.tgz"
        texts = license_texts(console / path) or sys.exit(f"found no license text in {console / path}")
        yield Component(name, version, f"pkg:npm/{quote(name)}@{version}", package["license"], source, texts)


def debian_package(deb):
    fields = "${Package} ${Version} ${Architecture} ${source:Package} ${source:Version}"
    name, version, architecture, source, source_version = run("dpkg-deb", "--show", "--showformat", fields, deb).split()

    listing = run("dpkg-deb", "--contents", deb)
    if link := re.search(rf"(?m) \./usr/share/doc/{re.escape(name)} -> (.*)", listing):
        texts = [f"The notices of {name} are under {link[1]}."]
    else:
        extract = 'dpkg-deb --fsys-tarfile "$1" | tar -xO "./usr/share/doc/$2/copyright"'
        texts = [run("sh", "-c", extract, "sh", deb, name)]
        # A copyright file refers to the GPL and the like by a path that only Debian has.
        paths = set(re.findall(r"/usr/share/common-licenses/[\w.-]*\w", texts[0]))
        texts += [read(Path(path)) for path in sorted(paths) if Path(path).exists()]

    purl = f"pkg:deb/debian/{name}@{quote(version)}?arch={architecture}"
    url = f"https://snapshot.debian.org/package/{source}/{quote(source_version)}/"
    return Component(name, version, purl, None, url, tuple(texts))


def license_texts(directory, excluded=()):
    paths = [path for path in directory.rglob("*") if LICENSE_FILE.match(path.name) and path.is_file()]
    return tuple(read(path) for path in sorted(paths) if path.relative_to(directory).parts[0] not in excluded)


def notices(package, components):
    parts = [f"The package {package} contains the following software of others. Dray hasn't modified it."]
    first_user = {}
    for component in components:
        title = f"{component.name} {component.version}"
        parts.append(f"{'=' * 79}\n{title}\nLicense: {component.license or 'see below'}\nSource: {component.source}")
        for text in component.texts:
            if text in first_user:
                parts.append(f'[The text that starts with "{text.splitlines()[0]}" under {first_user[text]}.]')
            else:
                first_user[text] = title
                parts.append(text)

    return "\n\n".join(parts) + "\n"


def bill_of_materials(version, packages):
    components = {component.purl: component for contents in packages.values() for component in contents}
    ours = [{"type": "application", "bom-ref": name, "name": name, "version": version} for name in packages]
    contents = [{"ref": name, "dependsOn": [each.purl for each in packages[name]]} for name in packages]
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "bom-ref": "release", "name": "Dray", "version": version}},
        "components": ours + [bom_entry(components[purl]) for purl in sorted(components)],
        "dependencies": [{"ref": "release", "dependsOn": list(packages)}, *contents],
    }


def bom_entry(component):
    return {
        "type": "library",
        "bom-ref": component.purl,
        "name": component.name,
        "version": component.version,
        "purl": component.purl,
        "licenses": [{"expression": component.license}] if component.license else [],
        "externalReferences": [{"type": "distribution", "url": component.source, "comment": "source code"}],
    }


def read(path):
    return path.read_text(encoding="utf-8", errors="replace").strip()


def run(*command):
    return subprocess.check_output(command, encoding="utf-8", errors="replace").strip()


if __name__ == "__main__":
    main()
