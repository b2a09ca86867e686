# Redis without persistence: any data present after a migration was migrated in the process's memory.
#   clusterctl apply -f examples/redis.yaml
apiVersion: dray/v1
kind: Workload
metadata:
  name: redis
  labels:
    app: redis
    tier: cache
spec:
  replicas: 1
  template:
    containers:
      - name: redis
        image: redis:7
        # Appended to the image's entrypoint. The config file comes with the image, and the flags override it.
        args: ["/etc/redis/redis.conf", "--maxmemory", "200mb"]
        env:
          - name: TZ
            value: UTC
        ports:
          - name: redis
            port: 6379
            protocol: tcp
        workingDir: /data
        user: "999:999"
        resources:
          requests: { cpu: 100m, memory: 64Mi, pids: 32 }
          limits: { cpu: "1", memory: 256Mi, pids: 100 }
    restart:
      mode: always
      backoff: 1s
    stopSignal: SIGTERM
    terminationGracePeriod: 10s
  migration:
    mode: auto
    timeout: 1m
