# PostgreSQL. Put it under load (the image includes pgbench) and drain its node: clients see a pause, but no errors.
#   clusterctl image import target/images/postgres.tar
#   clusterctl apply -f examples/postgres.yaml
#   clusterctl exec postgres-0 -- psql -h 127.0.0.1 -U postgres -c 'SELECT version()'
apiVersion: dray/v1
kind: Workload
metadata:
  name: postgres
  labels:
    app: postgres
    tier: database
spec:
  replicas: 1
  template:
    containers:
      - name: postgres
        image: postgres:15
        # A smaller write-ahead log uses less of the volume, so a migration copies less data.
        args: ["-c", "max_wal_size=128MB", "-c", "min_wal_size=32MB"]
        ports:
          - name: postgres
            port: 5432
            protocol: tcp
        # The image's data directory. Files outside it are lost when the container is removed.
        volumes: [{ name: data, mountPath: /data, size: 2Gi }]
        user: "999:999"
        # The task is ready once PostgreSQL accepts queries, not as soon as it starts.
        healthcheck: { exec: { command: [pg_isready, -q, -h, 127.0.0.1] }, interval: 5s }
        resources:
          requests: { cpu: 200m, memory: 128Mi, pids: 64 }
          limits: { memory: 512Mi, pids: 256 }
    restart:
      mode: always
      backoff: 1s
    # Fast shutdown: PostgreSQL disconnects its clients and flushes its data to disk.
    stopSignal: SIGINT
    terminationGracePeriod: 30s
  migration:
    mode: auto
    # How long clients may have to wait during a migration under load.
    downtimeBudget: 500ms
    timeout: 1m
    # If pre-copy has not converged in time, freeze the task anyway: a longer pause instead of an aborted migration.
    onTimeout: force
