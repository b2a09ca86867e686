"""Installs a package of conda-forge on a machine without micromamba, with the conda project's library py-rattler.

usage: install-conda-package.py PACKAGE PREFIX
"""

import asyncio
import os
import sys

from rattler import VirtualPackage, install, solve


async def main(package, prefix):
    records = await solve(["conda-forge"], [package], virtual_packages=VirtualPackage.detect())
    await install(records, prefix, show_progress=False)


asyncio.run(main(*sys.argv[1:]))
# rattler's threads may still use the interpreter while it shuts down, which crashes it.
os._exit(0)
