#!/usr/bin/env python3
"""Drains a node, runs a command on this machine, waits until the node is ready, and uncordons it.

    examples/api/maintain_node.py node-1 -- ssh node-1 apt-get -y upgrade

If a step fails, the node stays cordoned. It is safe to run the script again.
"""

import argparse
import subprocess
import sys

import dray

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--timeout", type=float, default=600, help="seconds to wait for the drain, and then for the node")
parser.add_argument("node")
parser.add_argument("command", nargs="+")
args = parser.parse_args()

try:
    with dray.connect() as cluster:
        cluster.drain(args.node, timeout=args.timeout)
        print(f"{args.node} is drained", flush=True)
        subprocess.run(args.command, check=True)
        cluster.wait("node", args.node, "Ready", timeout=args.timeout)
        cluster.uncordon(args.node)
        print(f"{args.node} is uncordoned")
except (dray.Error, subprocess.CalledProcessError, OSError) as error:
    sys.exit(f"error: {error}")
