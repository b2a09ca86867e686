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
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  spec:
    type: service
    replicas: 3
    template:
      containers:
      - name: main
        image: redis:7
        imagePullPolicy: ifNotPresent
        args:
        - --port
        - "6379"
        ports:
        - port: 6379
          protocol: tcp
          publish: 7000
        resources:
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
      onTimeout: cancel
      verify: state
      automatic: true
      fallback: none
      engine: auto
    update:
      order: stopFirst
      parallelism: 1
      minReady: 10s
      progressDeadline: 10m
    egress: all
    sessionAffinity: none
  status:
    conditions: []
    revision: 2
    wanted: 3
    running: 2
    ready: 1
    updated: 1
    succeeded: 0
    serviceIp: "10.89.0.2"
    deleting: false
    rollout:
      previousRevision: 1
      paused: false
    revisions: []
    runs: []
- apiVersion: dray/v1
  kind: Task
  metadata:
    name: redis-0
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  workload: redis
  slot: 0
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  node: node-1
  desired: run
  phase: running
  ready: true
  conditions: []
  since: "2023-11-14T22:13:21.234Z"
  restarts: 0
  containers: []
  pauseRequested: false
  paused: false
  pinned: false
  nodeSilent: false
  migration: m-3
- apiVersion: dray/v1
  kind: Task
  metadata:
    name: redis-1
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  workload: redis
  slot: 0
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  desired: run
  phase: pending
  ready: false
  conditions: []
  message: "0 of 3 nodes fit: 2 lack memory, 1 is cordoned"
  since: "2023-11-14T22:13:21.234Z"
  restarts: 0
  containers: []
  pauseRequested: false
  paused: false
  pinned: false
  nodeSilent: false
- apiVersion: dray/v1
  kind: Task
  metadata:
    name: redis-2
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  workload: redis
  slot: 0
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  node: node-1
  desired: run
  phase: backOff
  ready: false
  conditions: []
  since: "2023-11-14T22:13:21.234Z"
  restarts: 4
  lastExit:
    code: 137
    signal: 9
    oomKilled: true
    nodeOom: false
    at: "2023-11-14T22:23:15.000Z"
  containers: []
  pauseRequested: false
  paused: false
  pinned: false
  nodeSilent: false
- apiVersion: dray/v1
  kind: Task
  metadata:
    name: redis-3
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  workload: redis
  slot: 0
  image: redis:7
  revision: 2
  epoch: 3
  ip: "10.88.0.9"
  node: node-1
  desired: run
  phase: running
  ready: false
  conditions: []
  message: "readiness: HTTP 503 from :8080/healthz"
  since: "2023-11-14T22:13:21.234Z"
  restarts: 0
  containers: []
  pauseRequested: false
  paused: false
  pinned: false
  nodeSilent: false
- apiVersion: dray/v1
  kind: Node
  metadata:
    name: node-1
    labels:
      zone: a
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  liveness: ready
  since: "2023-11-14T22:13:20.000Z"
  conditions: []
  silent: false
  cordoned: true
  draining: false
  deleting: false
  diskPressure: false
  taints: []
  tasks: 1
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
  countedReserved: {}
  peerAddress: 10.77.0.11:7100
  underlayIp: "10.77.0.11"
  overlayIp: "10.88.0.2"
  capabilities:
    kernel: "6.18.0"
    criu: "4.2.1"
    cgroup: hybrid
    agentVersion: "0.1.0"
    cpus: 2
    dirtyTracking: []
    cpuFeatures: []
    cpuXsaveBytes: 0
    hostPaths: {}
    firewall: false
    mtu: 0
    counted: {}
    addresses: []
    allowsCommands: false
    shares: {}
    commonSettings: {}
  "off": false
- apiVersion: dray/v1
  kind: Migration
  metadata:
    name: m-3
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: cleaned
  conditions: []
  reason: user
  params:
    mode: auto
    dirtyTracking: writeProtect
    downtimeBudget: 100ms
    timeout: 10m
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
    verify: state
    allowFileRenumbering: false
    engine: auto
    stallTimeout: true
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
    duration: 1s 700ms
  - number: 2
    sentBytes: 14680064
    dirtyBytes: 900000
    duration: 110ms
  steps:
  - side: target
    name: prepare
    startedAt: "2023-11-14T22:13:20.000500Z"
    duration: 39ms 200us
  - side: source
    name: dump
    startedAt: "2023-11-14T22:13:20.052Z"
    duration: 31ms 400us
  - side: target
    name: restore
    startedAt: "2023-11-14T22:13:20.085Z"
    duration: 42ms 700us
  sentBytes: 270000000
  sent:
    memory: 268000000
    files: 1200000
    checkpoint: 800000
  frozenBytes: 1700000
  memoryBytes: 268435456
  freeze: 78ms 700us
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
  filesRenumbered: false
  warnings: []
- apiVersion: dray/v1
  kind: Migration
  metadata:
    name: m-4
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: aborted
  conditions: []
  reason: user
  failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \e[1m this"
  params:
    mode: auto
    dirtyTracking: writeProtect
    downtimeBudget: 100ms
    timeout: 10m
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
    verify: state
    allowFileRenumbering: false
    engine: auto
    stallTimeout: true
  forced: false
  history:
  - phase: requested
    at: "2023-11-14T22:13:20.000Z"
  - phase: aborted
    at: "2023-11-14T22:13:20.900Z"
  rounds: []
  steps: []
  sentBytes: 0
  frozenBytes: 0
  memoryBytes: 0
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
  filesRenumbered: false
  warnings: []
- apiVersion: dray/v1
  kind: Migration
  metadata:
    name: m-5
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  group: g-5
  task: redis-0
  source: node-1
  target: node-2
  epoch: 3
  phase: preCopy
  conditions: []
  reason: user
  params:
    mode: auto
    dirtyTracking: writeProtect
    downtimeBudget: 100ms
    timeout: 10m
    onTimeout: cancel
    bandwidthBytesPerSecond: 209715200
    verify: state
    allowFileRenumbering: false
    engine: auto
    stallTimeout: true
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
    estimatedFreeze: 187ms
    estimatedMemory: 27ms
    estimatedFiles: 110ms
    throttlePercent: 20
    comparedBytes: 0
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
  sentBytes: 0
  frozenBytes: 0
  memoryBytes: 0
  throttlePercent: 0
  deadline: "2023-11-14T22:14:20.000Z"
  filesRenumbered: false
  engine: criu
  engineReason: the task has sidecars
  warnings: []
- apiVersion: dray/v1
  kind: Checkpoint
  metadata:
    name: redis-0-57
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  phase: ready
  conditions: []
  origin: policy
  node: node-1
  epoch: 3
  leaveRunning: true
  subject:
    task: redis-0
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
          imagePullPolicy: ifNotPresent
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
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
        onTimeout: cancel
        verify: state
        automatic: true
        fallback: none
        engine: auto
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
      egress: all
      sessionAffinity: none
  file:
    digest: sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
    sizeBytes: 11534336
    at: "2023-11-14T22:13:21.400Z"
  stats:
    memoryBytes: 268435456
    contentBytes: 41943040
    freeze: 48ms 300us
    duration: 2s 310ms
    hadLocks: false
  holders:
  - node-1
  - node-3
- apiVersion: dray/v1
  kind: Checkpoint
  metadata:
    name: redis-0-60
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  phase: failed
  conditions: []
  failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \e[1m this"
  origin: user
  node: node-1
  epoch: 3
  leaveRunning: false
  subject:
    task: redis-0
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
          imagePullPolicy: ifNotPresent
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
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
        onTimeout: cancel
        verify: state
        automatic: true
        fallback: none
        engine: auto
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
      egress: all
      sessionAffinity: none
  holders: []
- apiVersion: dray/v1
  kind: Checkpoint
  metadata:
    name: before
    labels:
      app: redis
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  phase: ready
  conditions: []
  origin: policy
  node: node-1
  epoch: 3
  leaveRunning: true
  subject:
    task: redis-0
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
          imagePullPolicy: ifNotPresent
          args:
          - --port
          - "6379"
          ports:
          - port: 6379
            protocol: tcp
            publish: 7000
          resources:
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
        onTimeout: cancel
        verify: state
        automatic: true
        fallback: none
        engine: auto
      update:
        order: stopFirst
        parallelism: 1
        minReady: 10s
        progressDeadline: 10m
      egress: all
      sessionAffinity: none
  file:
    digest: sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
    sizeBytes: 11534336
    at: "2023-11-14T22:13:21.400Z"
  stats:
    memoryBytes: 268435456
    contentBytes: 41943040
    freeze: 48ms 300us
    duration: 2s 310ms
    hadLocks: false
  holders: []
- apiVersion: dray/v1
  kind: Image
  metadata:
    name: redis:7
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  digest: sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c
  sizeBytes: 8500000
  nodes:
  - node-1
  - node-2
- apiVersion: dray/v1
  kind: Volume
  metadata:
    name: db-0/data
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  node: node-2
  sizeBytes: 10737418240
  reservedBytes: 10737418240
  task: db-0
  directory: db-0.data.1700000000000@m-7
  replica:
    node: node-3
    at: "2023-11-14T22:22:38.000Z"
    directory: db-0.data.1700000000000@c-90
    inSync: false
  replicationError: "failed to replicate to node-3: No space left on device"
  usage:
    sizeBytes: 4294967296
    usedBytes: 1073741824
    freeBytes: 3221225472
    usedInodes: 1000
    freeInodes: 0
  bases: []
  replication:
    status: Failing
    level: warning
    message: "failed to replicate to node-3: No space left on device"
- apiVersion: dray/v1
  kind: Volume
  metadata:
    name: db-0/data.1
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  node: node-1
  sizeBytes: 10737418240
  reservedBytes: 10737418240
  directory: db-0.data.1690000000000@1
  bases: []
- apiVersion: dray/v1
  kind: Event
  metadata:
    name: "42"
    etag: "17"
    createdAt: "2023-11-14T22:13:20.000Z"
  index: 42
  at: "2023-11-14T22:22:50.000Z"
  count: 1
  level: warning
  object: migration/m-3
  reason: Aborted
  message: |-
    redis-0 stays on node-1:
    CRIU failed
  by: ann
