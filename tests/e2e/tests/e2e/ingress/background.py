"""Runs the command in the arguments until standard input is closed."""
import subprocess
import sys

command = ["setpriv", "--pdeathsig", "KILL", *sys.argv[1:]]
child = subprocess.Popen(command, stderr=subprocess.DEVNULL)
print("ready")
sys.stdin.read()
child.kill()
child.wait()
