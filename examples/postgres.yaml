# PostgreSQL. Give it work (pgbench is in the image) and drain its node: its clients see a pause, and no error.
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
        # The write-ahead log needs less of the volume, and of what moves with it.
        args: ["-c", "max_wal_size=128MB", "-c", "min_wal_size=32MB"]
        ports:
          - name: postgres
            port: 5432
            protocol: tcp
        # Where the image keeps its databases. What is elsewhere ends with the container.
        volumes: [{ name: data, mountPath: /data }]
        user: "999:999"
        # Ready is who answers queries, not who has begun to start.
        healthcheck: { exec: { command: [pg_isready, -q, -h, 127.0.0.1] }, interval: 5s }
        resources:
          requests: { cpu: 200m, memory: 128Mi, pids: 64 }
          limits: { memory: 512Mi, pids: 256 }
    restart:
      mode: always
      backoff: 1s
    # A fast shutdown: PostgreSQL disconnects its clients and writes everything down.
    stopSignal: SIGINT
    terminationGracePeriod: 30s
  migration:
    mode: auto
    # How long its clients may wait while it moves under load.
    downtimeBudget: 500ms
    timeout: 1m
    # What still changes too fast then is frozen all the same: a longer pause rather than no move.
    onTimeout: force
