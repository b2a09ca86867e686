# A counter. Its log shows that it keeps counting after a migration instead of restarting from 1.
#   clusterctl apply -f examples/busybox.yaml
#   clusterctl logs -f counter-0
apiVersion: dray/v1
kind: Workload
metadata:
  name: counter
  labels:
    app: counter
spec:
  replicas: 1
  template:
    containers:
      - name: counter
        image: busybox:1
        command: ["/bin/sh", "-c"]
        # PID 1 ignores SIGTERM unless it installs a handler.
        args: ["trap 'exit 0' TERM; n=0; while true; do n=$((n + 1)); echo count $n; sleep 1; done"]
        user: "65534:65534"
        resources:
          requests: { cpu: 50m, memory: 16Mi, pids: 16 }
          limits: { memory: 64Mi, pids: 64 }
    terminationGracePeriod: 2s
  migration:
    mode: auto
    timeout: 30s
