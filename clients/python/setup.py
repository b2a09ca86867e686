"""Generates the package `dray.v1` from the repository's `.proto` files while this package is built."""

import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

PROTO = Path(__file__).resolve().parents[2] / "proto"


class BuildWithStubs(build_py):
    def run(self):
        super().run()
        package = Path(self.build_lib, "dray/v1")
        shutil.rmtree(package, ignore_errors=True)
        files = sorted(PROTO.glob("dray/v1/*.proto"))
        outputs = [f"--{plugin}_out={self.build_lib}" for plugin in ("python", "pyi", "grpc_python")]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", *outputs, *files], check=True)
        imports = [f"from .{module.stem} import *\n" for module in sorted(package.glob("*_pb2*.py"))]
        (package / "__init__.py").write_text("".join(imports))


setup(
    cmdclass={"build_py": BuildWithStubs},
    # Generated code refuses to run on libraries that are older than its generator.
    install_requires=[
        f"grpcio>={version('grpcio-tools')}",
        f"protobuf>={version('protobuf')}",
        "grpcio-status",
        "PyYAML",
    ],
)
