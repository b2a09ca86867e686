apiVersion: dray/v1
kind: Workload
metadata: { name: shop }
spec:
  type: service
  update: { minReady: 2s, onFailure: rollback }
  template:
    terminationGracePeriod: 0s
    restart: { backoff: 100ms }
    containers:
      - name: main
        image: busybox:1
        user: "1000"
        command: [/bin/start]
        env: [{ name: PASSWORD, secret: db/password }, { name: API_TOKEN, value: plain }]
        volumes: [{ name: data, mountPath: /data, size: 16Mi }]
        files:
          - { path: /bin/start, config: scripts/start, mode: 0555 }
          - { path: /data/key, secret: db/key, mode: "0400", owner: 1000, onChange: update }
          - { path: /etc/site, config: site, onChange: update }
---
apiVersion: dray/v1
kind: Config
metadata: { name: scripts }
data:
  start: |
    #!/bin/sh
    case $PASSWORD in *bad) exit 1; esac
    exec 3</data/key
    sleep 999 4</etc/site/a &
    echo $! >/tmp/holder
    sleep 1000 & wait
---
apiVersion: dray/v1
kind: Config
metadata: { name: site }
data: { a: one }
binaryData: { b: dHdv }
