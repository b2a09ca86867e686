# Backs up the volumes of all tasks in the namespace four times a day; see docs/backups.md. First create its secret:
#   clusterctl secret create backup --from-file RESTIC_PASSWORD=backup.key \
#     --from-literal AWS_ACCESS_KEY_ID=dray --from-stdin AWS_SECRET_ACCESS_KEY
apiVersion: dray/v1
kind: BackupSchedule
metadata:
  name: s3
spec:
  repository: s3:https://s3.example.com/dray
  secret: backup
  interval: 6h
  keepWithin: 7d
  createRepository: true
