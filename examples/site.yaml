# nginx with a sidecar that writes the page it serves. An init container writes the first page (docs/containers.md).
#   clusterctl apply -f examples/site.yaml
#   clusterctl logs -f site-0 -c writer
#   clusterctl migrate site-0
apiVersion: dray/v1
kind: Workload
metadata:
  name: site
spec:
  replicas: 1
  template:
    initContainers:
      - name: setup
        image: busybox:1
        command: [/bin/sh, -c, "echo 0 >/pages/index.html; echo the first page is there"]
        volumes: [{ name: pages, mountPath: /pages, size: 32Mi }]
    containers:
      - name: nginx
        image: nginx:1
        ports: [{ port: 80 }]
        volumes: [{ name: pages, mountPath: /srv/www, size: 32Mi }]
        healthcheck: { http: { port: 80, path: / }, interval: 5s }
        resources: { limits: { memory: 128Mi } }
      - name: writer
        image: busybox:1
        command: [/bin/sh, -c]
        args:
          - |
            trap 'exit 0' TERM
            while sleep 0.2; do
              n=$((n + 1))
              echo $n >/pages/next && mv /pages/next /pages/index.html
              echo page $n
            done
        volumes: [{ name: pages, mountPath: /pages, size: 32Mi }]
        resources: { limits: { memory: 32Mi } }
    terminationGracePeriod: 2s
