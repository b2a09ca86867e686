# A counter: its log shows that it goes on counting, not from one again, after a migration.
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
        # PID 1 ignores SIGTERM unless it asks for it.
        args: ["trap 'exit 0' TERM; n=0; while true; do n=$((n + 1)); echo count $n; sleep 1; done"]
        user: "65534:65534"
        resources:
          requests: { cpu: 50m, memory: 16Mi, pids: 16 }
          limits: { memory: 64Mi, pids: 64 }
    terminationGracePeriod: 2s
  migration:
    mode: auto
    timeout: 30s
