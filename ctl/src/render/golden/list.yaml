apiVersion: dray/v1
kind: List
items:
- apiVersion: dray/v1
  kind: Workload
  metadata:
    name: redis
    labels:
      app: redis
      tier: cache
  spec:
    type: service
    replicas: 3
    template:
      containers:
      - name: main
        image: redis:7
        args:
        - --port
        - "6379"
        ports:
        - port: 6379
          protocol: tcp
          publish: 7000
        resources:
          requests: {}
          limits:
            cpu: 1500m
            memory: 64Mi
      restart:
        mode: always
        backoff: 1s
        backoffMax: 1m
      terminationGracePeriod: 10s
    migration:
      mode: auto
      downtimeBudget: 100ms
      timeout: 10m
      onTimeout: cancel
      automatic: true
    update:
      order: stopFirst
      parallelism: 1
      minReady: 10s
      progressDeadline: 10m
      onFailure: rollback
    egress: all
    sessionAffinity: none
  status:
    running: 2
    ready: 1
    updated: 1
    wanted: 3
    revision: 2
    update: to revision 2 from revision 1
    address: "10.89.0.2"
    etag: "17"
    deleting: false
    createdAt: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Task
  name: redis-0
  workload: redis
  slot: 0
  labels:
    app: redis
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  mac: 02:d7:0a:58:00:09
  node: node-1
  desired: run
  phase: running
  ready: true
  restarts: 0
  migration: m-3
  createdAt: "2023-11-14T22:13:20.000Z"
  since: "2023-11-14T22:13:21.234Z"
- apiVersion: dray/v1
  kind: Task
  name: redis-1
  workload: redis
  slot: 0
  labels:
    app: redis
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  mac: 02:d7:0a:58:00:09
  desired: run
  phase: pending
  ready: false
  message: "0 of 3 nodes fit: 2 lack memory, 1 is cordoned"
  restarts: 0
  createdAt: "2023-11-14T22:13:20.000Z"
  since: "2023-11-14T22:13:21.234Z"
- apiVersion: dray/v1
  kind: Task
  name: redis-2
  workload: redis
  slot: 0
  labels:
    app: redis
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  mac: 02:d7:0a:58:00:09
  node: node-1
  desired: run
  phase: backOff
  ready: false
  restarts: 4
  lastExit:
    code: 137
    signal: 9
    oomKilled: true
    at: "2023-11-14T22:23:15.000Z"
  createdAt: "2023-11-14T22:13:20.000Z"
  since: "2023-11-14T22:13:21.234Z"
- apiVersion: dray/v1
  kind: Task
  name: redis-3
  workload: redis
  slot: 0
  labels:
    app: redis
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  mac: 02:d7:0a:58:00:09
  node: node-1
  desired: run
  phase: running
  ready: false
  message: "readiness: HTTP 503 from :8080/healthz"
  restarts: 0
  createdAt: "2023-11-14T22:13:20.000Z"
  since: "2023-11-14T22:13:21.234Z"
- apiVersion: dray/v1
  kind: Node
  name: node-1
  labels:
    zone: a
  liveness: ready
  cordoned: true
  draining: false
  deleting: false
  capacity:
    cpuMillis: 2000
    memoryBytes: 4294967296
    pids: 32768
    diskBytes: 107374182400
  reserved:
    cpuMillis: 250
    memoryBytes: 67108864
    pids: 100
    diskBytes: 21474836480
  tasks: 1
  peerAddress: 10.77.0.11:7100
  underlayIp: "10.77.0.11"
  overlayIp: "10.88.0.2"
  capabilities:
    kernel: "6.18.0"
    criu: "4.2.1"
    cgroup: hybrid
    agentVersion: "0.1.0"
    cpus: 2
  registeredAt: "2023-11-14T22:13:20.000Z"
  since: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Migration
  name: m-3
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: cleaned
  reason: user
  params:
    mode: auto
    engine: writeProtect
    downtimeBudgetMs: 100
    timeoutMs: 600000
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
  forced: false
  history:
  - phase: requested
    at: "2023-11-14T22:13:20.000Z"
  - phase: reserved
    at: "2023-11-14T22:13:20.004Z"
  - phase: prepared
    at: "2023-11-14T22:13:20.041Z"
  - phase: preCopy
    at: "2023-11-14T22:13:20.052Z"
  - phase: converged
    at: "2023-11-14T22:13:21.902Z"
  - phase: frozen
    at: "2023-11-14T22:13:21.920Z"
  - phase: restored
    at: "2023-11-14T22:13:21.998Z"
  - phase: committed
    at: "2023-11-14T22:13:21.998Z"
  - phase: resumed
    at: "2023-11-14T22:13:22.009Z"
  - phase: cleaned
    at: "2023-11-14T22:13:23.250Z"
  rounds:
  - number: 1
    sentBytes: 268435456
    dirtyBytes: 14680064
    durationUs: 1700000
  - number: 2
    sentBytes: 14680064
    dirtyBytes: 900000
    durationUs: 110000
  steps:
  - side: target
    name: prepare
    startedAt: "2023-11-14T22:13:20.000500Z"
    durationUs: 39200
  - side: source
    name: dump
    startedAt: "2023-11-14T22:13:20.052000Z"
    durationUs: 31400
  - side: target
    name: restore
    startedAt: "2023-11-14T22:13:20.085000Z"
    durationUs: 42700
  bytes: 270000000
  sent:
    memory: 268000000
    files: 1200000
    checkpoint: 800000
  frozenBytes: 1700000
  memoryBytes: 268435456
  freezeUs: 78700
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
- apiVersion: dray/v1
  kind: Migration
  name: m-4
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: aborted
  reason: user
  failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \e[1m this"
  params:
    mode: auto
    engine: writeProtect
    downtimeBudgetMs: 100
    timeoutMs: 600000
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
  forced: false
  history:
  - phase: requested
    at: "2023-11-14T22:13:20.000Z"
  - phase: aborted
    at: "2023-11-14T22:13:20.900Z"
  rounds: []
  steps: []
  bytes: 0
  sent:
    memory: 0
    files: 0
    checkpoint: 0
  frozenBytes: 0
  memoryBytes: 0
  freezeUs: 0
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
- apiVersion: dray/v1
  kind: Migration
  name: m-5
  group: g-5
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: preCopy
  reason: user
  params:
    mode: auto
    engine: writeProtect
    downtimeBudgetMs: 100
    timeoutMs: 600000
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
  forced: false
  progress:
    round: 2
    sent:
      memory: 314572800
      files: 1048576
      checkpoint: 0
    remainingBytes: 14680064
    dirtyBytesPerSecond: 41943040
    bandwidthBytesPerSecond: 115343360
    estimatedFreezeUs: 187000
    estimatedMemoryUs: 27000
    estimatedFilesUs: 110000
    throttlePercent: 20
  history:
  - phase: requested
    at: "2023-11-14T22:13:20.000Z"
  - phase: reserved
    at: "2023-11-14T22:13:20.004Z"
  - phase: prepared
    at: "2023-11-14T22:13:20.041Z"
  - phase: preCopy
    at: "2023-11-14T22:13:20.052Z"
  rounds: []
  steps: []
  bytes: 0
  sent:
    memory: 0
    files: 0
    checkpoint: 0
  frozenBytes: 0
  memoryBytes: 0
  freezeUs: 0
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
- apiVersion: dray/v1
  kind: Checkpoint
  name: redis-0-57
  phase: ready
  reason: policy
  node: node-1
  epoch: 3
  leaveRunning: true
  subject:
    task: redis-0
    labels:
      app: redis
    revision: 2
    ip: "10.88.0.9"
    imageDigest: sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c
    base: redis-0-41
    spec:
      type: service
      replicas: 3
      template:
        containers:
        - name: main
          image: redis:7
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
            requests: {}
            limits:
              cpu: 1500m
              memory: 64Mi
        restart:
          mode: always
          backoff: 1s
          backoffMax: 1m
        terminationGracePeriod: 10s
      migration:
        mode: auto
        downtimeBudget: 100ms
        timeout: 10m
        onTimeout: cancel
        automatic: true
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
        onFailure: rollback
      egress: all
      sessionAffinity: none
  file:
    digest: sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
    sizeBytes: 11534336
    at: "2023-11-14T22:13:21.400Z"
  stats:
    memoryBytes: 268435456
    contentBytes: 41943040
    freezeUs: 48300
    durationUs: 2310000
  holders:
  - node-1
  - node-3
  createdAt: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Checkpoint
  name: redis-0-60
  phase: failed
  failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \e[1m this"
  reason: user
  node: node-1
  epoch: 3
  leaveRunning: false
  subject:
    task: redis-0
    labels:
      app: redis
    revision: 2
    ip: "10.88.0.9"
    imageDigest: sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c
    base: redis-0-41
    spec:
      type: service
      replicas: 3
      template:
        containers:
        - name: main
          image: redis:7
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
            requests: {}
            limits:
              cpu: 1500m
              memory: 64Mi
        restart:
          mode: always
          backoff: 1s
          backoffMax: 1m
        terminationGracePeriod: 10s
      migration:
        mode: auto
        downtimeBudget: 100ms
        timeout: 10m
        onTimeout: cancel
        automatic: true
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
        onFailure: rollback
      egress: all
      sessionAffinity: none
  holders: []
  createdAt: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Checkpoint
  name: before
  phase: ready
  reason: policy
  node: node-1
  epoch: 3
  leaveRunning: true
  subject:
    task: redis-0
    labels:
      app: redis
    revision: 2
    ip: "10.88.0.9"
    imageDigest: sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c
    base: redis-0-41
    spec:
      type: service
      replicas: 3
      template:
        containers:
        - name: main
          image: redis:7
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
            requests: {}
            limits:
              cpu: 1500m
              memory: 64Mi
        restart:
          mode: always
          backoff: 1s
          backoffMax: 1m
        terminationGracePeriod: 10s
      migration:
        mode: auto
        downtimeBudget: 100ms
        timeout: 10m
        onTimeout: cancel
        automatic: true
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
        onFailure: rollback
      egress: all
      sessionAffinity: none
  file:
    digest: sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
    sizeBytes: 11534336
    at: "2023-11-14T22:13:21.400Z"
  stats:
    memoryBytes: 268435456
    contentBytes: 41943040
    freezeUs: 48300
    durationUs: 2310000
  holders: []
  createdAt: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Image
  reference: redis:7
  digest: sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c
  sizeBytes: 8500000
  nodes:
  - node-1
  - node-2
  importedAt: "2023-11-14T22:13:20.000Z"
- apiVersion: dray/v1
  kind: Volume
  name: db-0/data
  node: node-2
  sizeBytes: 10737418240
  task: db-0
  createdAt: "2023-11-14T22:13:20.000Z"
  directory: db-0.data.1700000000000@m-7
  replica:
    node: node-3
    at: "2023-11-14T22:22:38.000Z"
    directory: db-0.data.1700000000000@c-90
  replicationError: "failed to replicate to node-3: No space left on device"
  reservedBytes: 10737418240
  usage:
    sizeBytes: 4294967296
    usedBytes: 1073741824
    freeBytes: 3221225472
    usedInodes: 1000
    freeInodes: 0
- apiVersion: dray/v1
  kind: Volume
  name: db-0/data.1
  node: node-1
  sizeBytes: 10737418240
  createdAt: "2023-11-14T22:13:20.000Z"
  directory: db-0.data.1690000000000@1
  reservedBytes: 10737418240
- apiVersion: dray/v1
  kind: Event
  index: 42
  at: "2023-11-14T22:22:50.000Z"
  level: warning
  object: migration/m-3
  reason: Aborted
  message: |-
    redis-0 stays on node-1:
    CRIU failed
  by: ann
  count: 1
