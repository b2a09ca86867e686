#!/usr/bin/env python3
"""Applies a workload, runs a command in it, live-migrates it, and deletes it.

It needs the image busybox:1, and two nodes:

    pip install ./clients/python
    examples/api/tour.py
"""

import dray

MANIFEST = """
apiVersion: dray/v1
kind: Workload
metadata: { name: hello-python }
spec:
  update: { minReady: 0s }
  template:
    containers:
      - image: busybox:1
        command: [sh, -c, "trap 'exit 0' TERM; echo hello; while true; do sleep 1 & wait; done"]
"""

with dray.connect() as cluster:
    cluster.apply(MANIFEST)
    cluster.wait("workload", "hello-python", timeout=60)
    for task in cluster.list("task", filter="workload=hello-python"):
        print(f"{task.metadata.name} runs on {task.node}")

    line = next(cluster.logs("hello-python-0", follow=True))
    print("log:", line.text.decode().strip())

    result = cluster.exec("hello-python-0", ["tr", "a-z", "A-Z"], input=b"hello")
    print("exec:", result.stdout.decode())

    migration = cluster.migrate("hello-python-0", timeout=60)
    print(f"migrated to {migration.target}, frozen for {migration.freeze.ToMilliseconds()} ms")

    try:
        cluster.apply(MANIFEST.replace("image:", "images:"))
    except dray.Error as error:
        print("refused:", error.reason, error.violations)

    # The deletion comes after SYNCED, so the watch can't miss it.
    for event in cluster.watch("workload", filter="name=hello-python"):
        if event.type == dray.v1.WATCH_EVENT_TYPE_DELETED:
            print("deleted", event.object.metadata.name)
            break
        if event.type == dray.v1.WATCH_EVENT_TYPE_SYNCED:
            cluster.delete("workload", "hello-python")
