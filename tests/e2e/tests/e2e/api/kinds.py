import dray
cluster = dray.connect()
print(list(cluster.list("BackupSchedule")), cluster.get("namespace", "default"))
