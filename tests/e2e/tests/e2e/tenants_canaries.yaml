# Secret values wherever one can go. Each starts with CANARY.
apiVersion: dray/v1
kind: Secret
metadata: { name: db }
data: { password: CANARY-password, tls.crt: CANARY-certificate, tls.key: CANARY-key }
---
apiVersion: dray/v1
kind: Workload
metadata: { name: user }
spec:
  ingress: [{ host: user.test, port: 80, tlsSecret: db }]
  template:
    terminationGracePeriod: 0s
    containers:
      - image: busybox:1
        command: [sh, -c, "exec httpd -f -r $PASSWORD"]
        env: [{ name: PASSWORD, secret: db/password }]
        files: [{ path: /etc/db, secret: db }]
        volumes: [{ name: data, mountPath: /data, size: 16Mi }]
---
apiVersion: dray/v1
kind: Workload
metadata: { name: broken }
spec:
  template:
    containers:
      - image: busybox:1
        command: [/missing]
        env: [{ name: PATH, secret: db/password }]
        files: [{ path: /etc/db, secret: db }]
---
apiVersion: dray/v1
kind: Secret
metadata: { name: backup }
data:
  RESTIC_PASSWORD: CANARY-restic
  # The name isn't a valid host, so restic fails at once, and quotes the URL.
  AZURE_ACCOUNT_NAME: no such account
  AZURE_ACCOUNT_SAS: sv=2020&sig=CANARY%2Fsas&se=2030
---
apiVersion: dray/v1
kind: BackupSchedule
metadata: { name: all }
spec: { repository: "azure:box:/", secret: backup, interval: 5s, createRepository: true }
