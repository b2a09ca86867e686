set -e
clusterctl apply -f - <<END
{ apiVersion: dray/v1, kind: Workload, metadata: { name: saved }, spec: { template: { containers: [
  { name: main, image: "redis:7", volumes: [{ name: data, mountPath: /data, size: 16Mi }] } ] } } }
END
clusterctl apply -f - <<END
{ apiVersion: dray/v1, kind: Secret, metadata: { name: backup }, data: { RESTIC_PASSWORD: secret } }
---
{ apiVersion: dray/v1, kind: BackupSchedule, metadata: { name: all }, spec: {
  repository: /var/lib/dray-scheduler/repositories/all, secret: backup, createRepository: true, interval: 1h } }
END

until status=$(clusterctl describe backupschedule all | grep -E '^Status:.* (BackedUp|Failed)'); do sleep 3; done
echo "$status" >&2
echo "$status" | grep BackedUp

clusterctl delete backupschedule all
clusterctl delete workload saved --wait
clusterctl delete volume saved-0/data
