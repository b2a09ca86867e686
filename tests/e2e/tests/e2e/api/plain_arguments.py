import dray
cluster = dray.connect()
template = {"containers": [{"image": "busybox:1", "args": ["sleep", "600"]}], "stopSignal": "KILL"}
header = {"apiVersion": "dray/v1", "kind": "Workload", "metadata": {"name": "plain"}}
cluster.apply({**header, "spec": {"template": template}})
cluster.wait("workload", "plain")
print([task.metadata.name for task in cluster.list("tasks")], list(cluster.list("ingresses")))
print(cluster.exec("plain-0", "echo 'a  b'").stdout)
shop = dray.connect(namespace="shop")
print("cluster-wide", list(shop.list("ingresses")), list(shop.list("ip_pools")))
